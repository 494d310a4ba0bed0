"""The actor's node converts the arguments of a command by the handler's annotations, or refuses them."""

import asyncio
import json
import os
import sys
from subprocess import PIPE

import pytest
import pytest_asyncio

from clusterkit import Config, Node
from clusterkit.cli.main import run
from tests.conftest import COOKIE
from tests.integration.cli import typed_devices
from tests.integration.cli.typed_devices import Device
from tests.integration.support.store_members import release_environment, unpack_previous

CALLS = [("call", "alpha", "device"), ("call", "bravo", "device"), ("actor", "call", "Device", "d1")]
CONVERTED = {
    "text=1.10": "'1.10'",
    "text=1234e567": "'1234e567'",
    "text=null": "'null'",
    'text="a b"': "'a b'",
    "amount=1.10": "Decimal('1.10')",
    "amount=0.12345678901234567890123": "Decimal('0.12345678901234567890123')",
    "flag=False": "False",
    "flag=false": "False",
    "rate=1.10": "1.1",
    "rate=1799525085.123456789": "1799525085.1234567",  # from date +%s.%N
    'price={"amount": 0.12345678901234567890123, "rate": 0.10000000000000001}': (
        "Price(amount=Decimal('0.12345678901234567890123'), rate=0.1)"
    ),
    "day=2030-01-02": "datetime.date(2030, 1, 2)",
    "day=null": "None",
    'names={"7": "a"}': "{7: 'a'}",
    'price={"amount": 1.10, "rate": 2.50}': "Price(amount=Decimal('1.10'), rate=2.5)",
    'owner={"name": "Ada", "since": "2030-01-02"}': "Owner(name='Ada', since=datetime.date(2030, 1, 2))",
    "anything=1.10": "1.1",
    "anything=False": "'False'",
}
REFUSED = [
    "flag=no",
    "count=007",
    "count=1,000",
    "count=1.5",
    "rate=1e400",
    "rate=1e-400",
    "day=02/01/2030",
    'names={"x": "a"}',
    'price={"amount": 1, "amout": 2}',
    'price={"amount": 1, "rate": 1e400}',
    'owner={"name": "Ada"}',
]


@pytest_asyncio.fixture
async def alpha():
    async with Node("alpha@127.0.0.1:0", cookie=COOKIE, config=Config(drain_timeout=1.0)) as node:
        await node.ring.join("test")
        await node.start(Device(), name="device")
        yield node


@pytest_asyncio.fixture
async def bravo(alpha):
    async with Node("bravo@127.0.0.1:0", cookie=COOKIE, config=Config(drain_timeout=1.0)) as node:
        await node.ring.join("test", [alpha.id.address])
        await node.start(Device(), name="device")
        await node.actors(Device)["d1"].pinned()
        yield node


@pytest.fixture
def ask(alpha, monkeypatch, capsys):
    """Run a command; returns its exit code, and the data or the error."""
    monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)

    async def asked(*line, port=alpha.id.port):
        code, _ = await asyncio.to_thread(run, ["-p", str(port), "-t", "20", "-o", "json", *line])
        told = json.loads(capsys.readouterr().out)
        return code, told["data"] if told["ok"] else f"{told['error']['message']}; {told['error']['hint']}"

    return asked


@pytest.mark.parametrize("command", CALLS)
async def test_an_argument_gets_its_annotated_type_or_is_refused_by_name(ask, bravo, command):
    for word, expected in CONVERTED.items():
        assert await ask(*command, "take", word, f"show={word.partition('=')[0]}") == (0, expected)
    for word in REFUSED:
        code, message = await ask(*command, "take", word)
        assert (code, f"argument {word.partition('=')[0]}" in message, "did not run" in message) == (1, True, True)

    assert await ask(*command, "take", '"a"', "1.10", "show=amount") == (0, "Decimal('1.10')")
    assert "argument text" in (await ask(*command, "take", "null"))[1]
    assert await ask(*command, "take") == (0, "''")


@pytest.mark.parametrize(("cast", "call"), [(("cast", *one[1:]) if one[0] == "call" else one, one) for one in CALLS])
async def test_the_operator_hears_that_a_cast_is_refused(ask, bravo, cast, call):
    assert (await ask(*cast, "pin", "version=1.10"))[0] == 0
    for words, named in [(["version=2", "build=x"], "build"), (["verison=2"], "version"), ([], "version")]:
        code, message = await ask(*cast, "pin", *words)
        assert (code, named in message) == (1, True)
    assert await ask(*call, "pinned") == (0, "'1.10'")


@pytest.mark.parametrize("command", CALLS)
async def test_a_handler_without_parameters_takes_null_for_no_data(ask, bravo, command):
    assert (await ask(*command, "pinned", "null"))[0] == 0
    assert (await ask(*command, "pinned", "1"))[0] == 1


async def test_a_decorator_that_supplies_an_argument_shifts_no_type(ask):
    assert await ask(*CALLS[0], "label", '"a"', "3") == (0, "('a', 3)")
    assert "NAME=VALUE" in (await ask(*CALLS[0], "plan", '"2030-01-02"'))[1]
    assert await ask(*CALLS[0], "plan", "day=2030-01-02") == (0, "datetime.date(2030, 1, 2)")


@pytest.mark.parametrize(
    "line", [("send", "id", "name", "[1e400]"), ("schedule", "x", "--args", "[0.10000000000000001]")]
)
def test_a_number_for_a_job_is_not_rounded_in_silence(line, capsys):
    assert run(["jobs", *line]) == (2, False)
    assert "would become" in capsys.readouterr().err


@pytest.mark.slow
async def test_commands_and_members_of_the_previous_release_work_with_these(ask, alpha, tmp_path):
    environment = os.environ | release_environment(unpack_previous(tmp_path))

    async def start(*words):
        return await asyncio.create_subprocess_exec(sys.executable, *words, stdin=PIPE, stdout=PIPE, env=environment)

    old = await start(typed_devices.__file__, COOKIE, alpha.id.address)
    try:
        old_port = int(await old.stdout.readline())
        for port in (old_port, alpha.id.port):
            for command in (("call", "old", "device"), CALLS[0], CALLS[2]):
                line = *command, "take", '"a"', "count=3", "show=count"
                assert await ask(*line, port=port) == (0, "3")
                assert await ask(*command, "pinned", port=port) == (0, "'1.9'")
                former = await start("-m", "clusterkit", "-p", str(port), "-t", "20", "-o", "json", *line)
                assert json.loads((await former.communicate())[0])["data"] == "3"
        for port in (old_port, alpha.id.port):
            assert (await ask("cast", "old", "device", "pin", f"version=v{port}", port=port))[0] == 0
            assert await ask("call", "old", "device", "pinned") == (0, f"'v{port}'")
    finally:
        await old.communicate(b"")
