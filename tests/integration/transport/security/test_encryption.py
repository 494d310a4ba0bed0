"""``Config.encryption`` for members and clients on real sockets."""

import asyncio
import json
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.exceptions import UnsupportedAlgorithm

from clusterkit import AdminClient, Config, ConfigError, EncryptionRequired, Node, connect, sync
from clusterkit.core.wire import encryption
from tests.conftest import COOKIE, QUICK
from tests.integration.support.attackers import Direction, Inbox, Interceptor, start_inbox
from tests.unit.wire_page import PAGE

MARK = "the card of a customer"
OFF, REQUIRED = replace(QUICK, encryption="off"), replace(QUICK, encryption="required")


def traffic(between):
    return b"".join(frame for passage in between.passages for frames in passage.frames.values() for frame in frames)


async def python(program, *arguments):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=60)


async def as_member(port, config):
    async with Node("b@127.0.0.1:0", cookie=COOKIE, config=config) as node:
        await node.ring.join("test", [f"127.0.0.1:{port}"])
        for value in (MARK, MARK.encode() * 100_000):
            assert await node.ref(Inbox, "inbox", on="a").with_(timeout=30).call(Inbox.echo, value) == value


async def as_client(port, config):
    async with connect(f"127.0.0.1:{port}", cookie=COOKIE, config=config) as client:
        assert await client.ref(Inbox, "inbox", on="a").call(Inbox.echo, MARK) == MARK


async def as_blocking_client(port, config):
    def work():
        with sync.connect(f"127.0.0.1:{port}", cookie=COOKIE, config=config) as client:
            client.store("cards").put("ada", MARK)

    await asyncio.to_thread(work)


async def as_admin_client(port, config):
    async with AdminClient("127.0.0.1", port, cookie=COOKIE, config=config) as client:
        await client.call("ask", "a", "nobody", MARK)


each_way = pytest.mark.parametrize("way", [as_member, as_client, as_blocking_client, as_admin_client])


@pytest.mark.quick
@each_way
@pytest.mark.parametrize("value", ["", "off", "preferred", "required"])
async def test_traffic_is_unreadable_if_both_sides_encrypt(start_node, way, value):
    await start_inbox(a := await start_node("a"))
    async with Interceptor(a) as between:
        await way(between.port, Config(encryption=value))
    assert (MARK.encode() in traffic(between)) == (value == "off")


@each_way
@pytest.mark.parametrize("source", ["argument", "variable", "file", "peer"])
async def test_no_record_is_sent_if_one_side_requires_and_the_other_is_plain(
    start_node, way, source, monkeypatch, tmp_path
):
    a = await start_node("a", config=REQUIRED if source == "peer" else OFF)
    (file := tmp_path / "node.toml").write_text(f'encryption = "{"required" if source == "file" else "off"}"')
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))
    monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", {"argument": "off", "variable": "required"}.get(source, ""))
    async with Interceptor(a) as between:
        with pytest.raises(EncryptionRequired):
            await way(between.port, REQUIRED if source == "argument" else None)
    assert {len(frames) for passage in between.passages for frames in passage.frames.values()} == {2}


@each_way
async def test_a_misspelt_value_is_refused_with_the_right_ones(start_node, way, monkeypatch):
    a = await start_node("a")
    monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", "require")
    with pytest.raises(ConfigError, match="'off', 'preferred' or 'required'.*CLUSTERKIT_ENCRYPTION"):
        await way(a.id.port, None)


async def test_each_connection_has_fresh_shares(start_node):
    async with Interceptor(await start_node("a", config=REQUIRED)) as between:
        for _ in range(2):
            await as_admin_client(between.port, None)
    assert len({passage.frames[way][1][-64:-32] for passage in between.passages for way in Direction}) == 4


async def test_the_longest_names_leave_room_for_the_shares(start_node):
    a = await start_node("a" * 64, "r" * 64, config=REQUIRED)
    b = await start_node("b" * 64, "r" * 64, (a,), config=REQUIRED)
    assert len(b.ring) == 2


class PanicException(BaseException):
    """The error of an extension in Rust that cannot start."""


@each_way
@pytest.mark.parametrize(
    ("fault", "remedy"),
    [
        (ModuleNotFoundError("No module named 'cffi'"), "pip install -U cryptography"),
        ("42.0.0", "pip install -U cryptography"),
        (ImportError("PyO3 modules do not yet support subinterpreters"), "WSGIApplicationGroup %{GLOBAL}"),
        (UnsupportedAlgorithm("X25519 is not supported by this version of OpenSSL."), "tls="),
        (PanicException("broken"), "reinstall"),
    ],
    ids=["missing", "old", "subinterpreter", "FIPS", "broken"],
)
async def test_without_a_working_package_the_start_fails_with_the_remedy(start_node, way, fault, remedy, monkeypatch):
    def fail(_):
        raise fault

    await start_inbox(a := await start_node("a", config=OFF))
    if isinstance(fault, str):
        monkeypatch.setattr("cryptography.__version__", fault)
    else:
        monkeypatch.setattr(encryption, "X25519Share", fail)
    with pytest.raises(ConfigError, match=re.escape(remedy)) as caught:
        await way(a.id.port, None)
    assert ("pip install" in str(caught.value)) == ("pip install" in remedy)
    await way(a.id.port, OFF)


@pytest.mark.parametrize(("value", "is_imported"), [("", "True"), ("off", "False")])
async def test_a_node_imports_the_package_before_a_preloading_server_forks(value, is_imported):
    program = (
        "import sys; from clusterkit import Config, Node; Node('shop', config=Config(encryption=sys.argv[1]));"
        " print('cryptography' in sys.modules)"
    )
    assert (await python(program, value)).strip() == is_imported


BARE_FORK = """
import asyncio, ctypes, os, sys
from clusterkit import Config, Node

async def main(seed, cookie):
    async with Node("b@127.0.0.1:0", cookie=cookie, config=Config(encryption="required")) as node:
        await node.ring.join("test", [seed])
        [connection] = [link.connection for link in node.kernel.links]
        if not (child := ctypes.PyDLL(None).fork()):
            connection.channel.probe(7)
            connection.share()
            os._exit(0)
        os.waitpid(child, 0)
        print(await connection.alive(30))

asyncio.run(main(*sys.argv[1:]))
"""


async def test_the_child_of_a_fork_without_hooks_cannot_use_a_nonce_of_its_parent(start_node):
    a = await start_node("a", config=Config(encryption="required"))
    assert (await python(BARE_FORK, a.id.address, COOKIE), a.stats()["invalid_checksum"]) == ("True\n", 0)


@pytest.mark.skipif(not shutil.which("node"), reason="node.js is not installed")
def test_node_js_computes_the_vectors_of_the_wire_page():
    section = re.sub(r"\n {5,}", "", PAGE.partition("### 14.4")[2])
    printed = subprocess.check_output(["node", Path(__file__).with_name("encryption_vectors.mjs")], timeout=60)
    assert dict(json.loads(printed)) == dict(re.findall(r"^    (\w+) +([0-9a-f]+)$", section, re.MULTILINE))
