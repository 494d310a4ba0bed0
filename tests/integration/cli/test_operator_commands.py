"""The commands that an operator uses on a cluster with problems, against real processes."""

import json
import shlex
import subprocess

import pytest

from tests.integration.cli.test_cli import COMMAND, TIMEOUT, Started, environment, eventually
from tests.integration.cli.test_cli_commands import asked
from tests.integration.cli.troubled_app import ODD
from tests.support import forked

pytestmark = pytest.mark.slow

AT_ONCE = ("--slow-handler=0", "--slow-lock=0", "--slow-subscriber=0", "--slow-job=0")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """A node in trouble, and a member that does not have its classes."""
    folder = tmp_path_factory.mktemp("trouble")
    local = {"CLUSTERKIT_LOCAL_DIR": str(folder), "CLUSTERKIT_DATABASE": "memory"}
    started = [plain := Started(folder, "plain", **local)]
    try:
        app = ("--app", "tests.integration.cli.troubled_app:main", "--seed", plain.address)
        started.append(Started(folder, "shop", *app, **local))
        started[1].says("in trouble")
        yield started
    finally:
        for node in started:
            node.end()


def test_every_suggested_command_works_in_a_shell(nodes, tmp_path):
    plain, shop = nodes
    wanted = ["handlers", "locks", "subscribers", "jobs"]
    eventually(lambda: asked(plain, "status", *AT_ONCE).data["attention"] == wanted, "all warnings")
    done = asked(plain, "-o", "table", "status", *AT_ONCE)
    assert ("\x1b" in done.out, "leader" in done.out, "is healthy" in done.out) == (False, False, False)
    assert done.code == 0 or "fail  event loop" in done.out
    assert asked(plain, "status", "--strict").code == 1
    commands = {line.partition("next: ")[2] for line in done.lines if "next: " in line}
    assert len(commands) == 6
    printed = ""
    for command in commands:
        script = f'clusterkit() {{ {shlex.join(COMMAND)} "$@"; }}; {command}'
        env = environment(CLUSTERKIT_TIMEOUT="60")
        ran = subprocess.run(
            ["bash", "-c", script], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
        assert ran.returncode == 0, (command, ran)
        printed += ran.stdout
    assert '"missed": 2' in printed
    shop.says("lock lost")


@pytest.mark.parametrize("place", [0, 1], ids=["elsewhere", "on its host"])
def test_an_actor_by_key_is_called_and_read(nodes, place):
    def actor(*words):
        return asked(nodes[place], "-t", "60", "actor", *words, within=60)

    key = f"key {place}"
    assert actor("state", "Cart", key).error[:2] == (1, "not-found")
    assert actor("alarms", "Cart", key).data == []
    assert actor("call", "Cart", key, "add", "item=fig", "count=2", "--json").data == {"fig": 2}
    assert actor("call", "Cart", key, "first_day").data == "2030-01-02"
    state = {"items": {"fig": 2}, "days": ["2030-01-02"], "blob": "b''"}
    assert json.loads(actor("-o", "table", "state", "Cart", key).out) == state
    assert [alarm["period"] for alarm in actor("alarms", "Cart", key).data] == [3_600]
    assert "remind?[2J" in actor("-o", "table", "alarms", "Cart", key).out
    assert actor("call", "Cart", key, "pad", "500000").data is None
    assert actor("state", "Cart", key).data["blob"] == repr(bytes(500_000))
    assert "MessageTooLarge" in actor("call", "Cart", key, "dump").error[2]
    assert "ValueError" in actor("call", "Cart", key, "add", '"fig"', "-1").error[2]
    assert actor("alarms", "--", "Cart", ODD).data == []  # its handler hangs
    for command in (("call", "Crat", key, "add"), ("state", "Crat", key), ("alarms", "Crat", key)):
        assert "Cart" in actor(*command).error[3]
    assert actor("state", "Cart", "").code == actor("call", "Cart", "", "add").code == 2


def test_a_topic_is_followed_from_one_node_and_published_to_from_another(nodes):
    plain, shop = nodes
    assert asked(plain, "publish", "room:1", "-5").data == {"reached": [], "missed": []}
    assert asked(plain, "publish", "room:*", "1").code == asked(plain, "publish", "room", "{").code == 2
    command = [*COMMAND, "-p", str(plain.port), "-t", "60", "subscribe", "room:*", "--count", "2"]
    following = forked.Popen(command, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert "room:*" in following.stderr.readline()
        assert asked(shop, "publish", "room:1", '{"text": "\\u001b[2J"}').data["reached"] == ["plain"]
        assert asked(plain, "publish", "room:2", "-", stdin="null").code == 0
        printed, _ = following.communicate(timeout=TIMEOUT)
    finally:
        following.kill()
    messages = [(line["topic"], line["sender"], line["value"]) for line in map(json.loads, printed.splitlines())]
    assert messages == [("room:1", "shop", {"text": "\x1b[2J"}), ("room:2", "plain", None)]
