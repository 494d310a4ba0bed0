"""Bytes from an untrusted peer harm only its own connection, and errors reveal nothing to it."""

import asyncio
import json
import logging
import os
import socket
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest

from clusterkit import AdminClient, ClusterError, Config
from clusterkit.core.kernel.exceptions import pack_exception
from clusterkit.core.wire.messages import Code, pack_error
from clusterkit.core.wire.record import Kind, RecordReader, RecordWriter, part
from tests.conftest import COOKIE, NodeFactory, eventually
from tests.integration.support.attackers import (
    HELLO,
    MAX_RECORD_SIZE,
    SLOW,
    TIMEOUT,
    Connection,
    Direction,
    FrameHandler,
    Interceptor,
    Liar,
    cast_to_inbox,
    data,
    send_stranger,
    start_inbox,
)

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]

# -- one bad frame


FRAMES = {
    "nothing": b"",
    "a null": b"null\f",
    "a JSON message": b'{"type":"message","data":null}\f',
    "an empty JSON object": b"{}\f",
    "nil": msgpack.packb(None),
    "true": msgpack.packb(True),
    "an int": msgpack.packb(7),
    "a negative int": msgpack.packb(-(1 << 60)),
    "a float": msgpack.packb(1.5),
    "a text": msgpack.packb("x" * 40),
    "a bin": msgpack.packb(b"x" * 40),
    "an array": msgpack.packb([1, [2, [None]]]),
    "a map": msgpack.packb({"checkSum": None}),
    "an extension": msgpack.packb(msgpack.ExtType(5, b"x")),
    "what is never used": b"\xc1",
    "an empty record": bytes(4),
    "an empty proof": bytes(2),
    "a lone length": b"\xff\xff",
    "a HELLO": HELLO,
    "a challenge": b"CKT1\x02" + bytes(32),
}


async def test_an_unauthenticated_bad_frame_closes_only_its_own_connection(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    """Any bad frame, at any step, ends its own connection and nothing else."""
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
    a, b = await start_node("a", config=replace(SLOW, proof_timeout=0.2)), await start_node("b")

    async def send(frame: bytes) -> list[int]:
        as_proof = max(46, len(frame)).to_bytes(2, "big") + frame.ljust(46, b"\0")
        return [len(await send_stranger(a, *pieces)) for pieces in ([frame], [HELLO, frame], [HELLO, as_proof])]

    async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as group:
        sent = {what: group.create_task(send(frame)) for what, frame in FRAMES.items()}
    told = {what: task.result() for what, task in sent.items() if not {0, 37}.issuperset(task.result())}
    assert (told, failures, [each for each in caplog.records if each.levelno > logging.INFO]) == ({}, [], [])
    assert a.stats()["refused"] == 3 * len(FRAMES)
    a.kernel.links.config = SLOW  # the short deadline is for the strangers
    await b.ring.leave()
    await b.ring.join("test", [a.id.address])
    await b.ping("a")


# -- separate buffers


async def test_partial_frames_on_other_connections_do_not_corrupt_a_message(start_node: NodeFactory) -> None:
    """Each connection has its own buffer, so a stranger's partial frame cannot corrupt a member's message."""
    a, b = await start_node("a", config=SLOW), await start_node("b", ring=None)
    inbox = await start_inbox(a)
    await b.ring.join("test", [a.id.address])
    liars = [await Liar.dial(a, f"c{number}") for number in range(2)]
    records = [
        liar.seal(data([cast_to_inbox("take", [which, n]) for n in range(3)])) for which, liar in enumerate(liars)
    ]
    strangers = []
    for piece in (slice(None, 3), slice(3, 40), slice(40, -1), slice(-1, None)):
        for liar, sealed in zip(liars, records, strict=True):
            _, stranger = await asyncio.open_connection(a.id.host, a.id.port)
            stranger.write(b"half of a frame" if piece.start else HELLO[:15])
            strangers.append(stranger)
            await b.ping("a")  # it has read by then what came before
            liar.stream.write(sealed[piece])
            await b.ping("a")
    await eventually(lambda: len(inbox.seen) == 6)
    for which in range(2):
        assert [value for value in inbox.seen if value[0] == which] == [[which, 0], [which, 1], [which, 2]]
    for stranger in strangers:
        stranger.transport.abort()
    for liar in liars:
        liar.stream.abort()


# -- limits on input


PROOF_SIZES = {
    "no handshake at all": (b"A" * 37, b""),
    "a proof too short": (HELLO, (45).to_bytes(2, "big")),
    "a proof too long": (HELLO, (206).to_bytes(2, "big")),
    "the longest proof": (HELLO, (205).to_bytes(2, "big") + b"A" * 205),
}


@pytest.mark.parametrize("what", PROOF_SIZES)
async def test_an_invalid_handshake_is_closed_after_at_most_244_bytes(what: str, start_node: NodeFactory) -> None:
    """These bytes are enough to end the connection, whether or not more follow."""
    a = await start_node("a", config=SLOW)
    assert sum(map(len, PROOF_SIZES[what])) <= 37 + 2 + 205
    assert len(await send_stranger(a, *PROOF_SIZES[what])) in (0, 37)


@pytest.mark.parametrize("opening", [b"", HELLO, HELLO + (173).to_bytes(2, "big")])
async def test_a_20_mib_unauthenticated_flood_is_not_buffered(opening: bytes, start_node: NodeFactory) -> None:
    """Only a few KiB are read before the connection is closed."""
    a = await start_node("a", config=SLOW)
    flood = memoryview(opening + b"\xff" * (20 << 20))
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        await asyncio.to_thread(push, a.id.port, flood)
        await eventually(lambda: a.stats()["refused"])
        assert tracemalloc.get_traced_memory()[1] - before < 1 << 20
    finally:
        tracemalloc.stop()


def push(port: int, flood: memoryview) -> None:
    """Send until the other side closes, from a thread of its own."""
    with socket.create_connection(("127.0.0.1", port)) as stranger:
        stranger.settimeout(TIMEOUT)
        with pytest.raises(ConnectionError):
            stranger.sendall(flood)
            while stranger.recv(65536):
                pass
            raise ConnectionResetError


@pytest.mark.parametrize("length", [0, 4, MAX_RECORD_SIZE + 1, 1 << 31, (1 << 32) - 1])
async def test_a_record_with_an_invalid_length_is_refused_at_its_header(length: int, start_node: NodeFactory) -> None:
    """The four bytes of the length end the link, and nothing is allocated."""
    a = await start_node("a", config=SLOW)
    liar = await Liar.dial(a)
    liar.stream.write(length.to_bytes(4, "big"))
    await liar.all_parts()


# -- errors and forged replies


async def command(port: int, *arguments: str, timeout: float = TIMEOUT) -> tuple[int | None, str, str]:
    """Run ``clusterkit`` against a port of this machine; its exit code, stdout and stderr."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("CLUSTERKIT_")}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "clusterkit", "-p", str(port), "-t", str(timeout), *arguments),
        env=kept | {"PYTHONPATH": str(ROOT), "CLUSTERKIT_COOKIE": COOKIE},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    async with asyncio.timeout(timeout + 2 * TIMEOUT):
        out, error = await process.communicate()
    return process.returncode, out.decode(), error.decode()


WRONG = {
    "no handshake": [b"A" * 37],
    "no proof": [HELLO, bytes(2)],
    "a wrong proof": [HELLO, (46).to_bytes(2, "big") + bytes(46)],
    "a record at once": [bytes(4), b"\x91\x93\x04\x01\xa1x"],
    "no end": [HELLO, (173).to_bytes(2, "big")],
}


@pytest.mark.parametrize("what", WRONG)
async def test_an_unauthenticated_connection_receives_no_error_details(what: str, start_node: NodeFactory) -> None:
    """A stranger gets either nothing or 37 bytes that reveal nothing."""
    a = await start_node("a", config=replace(SLOW, proof_timeout=0.2))
    seen = await send_stranger(a, *WRONG[what])
    assert (len(seen), seen[:5]) in ((0, b""), (37, b"CKT1\x02"))


BROKEN = {
    "no msgpack": part(Kind.DATA, b"\xc1"),
    "no message": data([b"\x93\x63\x01\x02"]),
    "an unknown kind": part(99, b""),
    "an impossible acknowledgement": part(Kind.ACK, bytes([255] * 8)),
}


@pytest.mark.parametrize("what", BROKEN)
async def test_a_peer_that_violates_the_protocol_receives_no_error_details(what: str, start_node: NodeFactory) -> None:
    """A protocol violation closes the link without a reason or a goodbye."""
    a = await start_node("a", config=SLOW)
    liar = await Liar.dial(a)
    liar.send(BROKEN[what])
    told = await liar.all_parts()
    assert [kind for kind, _ in told] in ([Kind.RESUME], [Kind.RESUME, Kind.DATA])
    assert all(body.startswith(b"\x91\x92\x00") for _, body in told[1:])  # its own Hello, a ring message


async def test_the_cli_rejects_a_tampered_reply(start_node: NodeFactory) -> None:
    """A reply that was changed in transit is refused, and not printed."""

    async def change(passage: Connection, way: Direction, _: int, frame: bytes) -> None:
        passage.send(way, frame.replace(b"incarnation", b"reincarnate") if way is Direction.BACK else frame)

    a = await start_node("a", config=Config(encryption="off"))  # so that the relay can find that word
    async with Interceptor(a, change) as between:
        asking = [command(between.port, each, timeout=1) for each in ("ping", "members")]
        for code, out, error in await asyncio.gather(*asking):
            assert (code not in (0, None), json.loads(out)["ok"]) == (True, False)
            assert "incarnat" not in out + error
            assert "Traceback" not in out + error
    code, out, _ = await command(a.id.port, "ping")
    assert (code, json.loads(out)["data"]["incarnation"]) == (0, str(a.id.incarnation))


async def test_a_client_detects_any_changed_byte_in_a_reply(start_node: NodeFactory) -> None:
    """In each of many connections another byte of the answer is changed: a client has the true one, or an error."""

    async def change(passage: Connection, way: Direction, number: int, frame: bytes) -> None:
        if way is Direction.BACK and number >= 2 and (which := between.passages.index(passage)):
            at = which - 1 - sum(map(len, passage.frames[Direction.BACK][2:number]))
            frame = frame[:at] + bytes([frame[at] ^ (1 << at % 8)]) + frame[at + 1 :] if 0 <= at < len(frame) else frame
        passage.send(way, frame)

    a = await start_node("a")
    async with Interceptor(a, change) as between:
        truth = await asked(between.port, TIMEOUT)
        size = sum(map(len, between.passages[0].frames[Direction.BACK][2:4]))
        answers = await asyncio.gather(*(asked(between.port, 0.5) for _ in range(size)))
        await asyncio.wait_for(asyncio.gather(*(each.over.wait() for each in between.passages)), TIMEOUT)
    assert truth[0]["name"] == "a"
    assert [answer for answer in answers if answer != truth and not isinstance(answer, ClusterError)] == []


async def asked(port: int, timeout: float) -> Any:
    """Return the reply that a client receives, or its error."""
    try:
        async with asyncio.timeout(TIMEOUT), AdminClient("127.0.0.1", port, cookie=COOKIE) as client:
            return await client.call("nodes", timeout=timeout)
    except ClusterError as error:
        return error


async def test_the_cli_rejects_a_server_without_the_cookie(start_node: NodeFactory) -> None:
    """A server that cannot prove the cookie gets the command's proof, and nothing that it then says is printed."""
    fake = await start_node("forged", cookie="another cookie, as long")
    code, out, error = await command(fake.id.port, "ping")
    assert (code, json.loads(out)["error"]["code"]) == (5, "cookie")
    assert "forged" not in out + error

    async def pretend(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(37)
        writer.write(b"CKT1\x02" + bytes(32))
        await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        fields = b"\x04\x01\x00" + (1).to_bytes(8, "big") + b"\x04test\x06forged"
        writer.write((len(fields) + 32).to_bytes(2, "big") + fields + bytes(32))
        writer.write(RecordWriter(bytes(32)).seal([part(Kind.RESUME, bytes(7) + b"\x01" + bytes(18) + b"\x10\x00")]))
        await reader.read()
        writer.close()

    server = await asyncio.start_server(pretend, "127.0.0.1", 0)
    code, out, error = await command(server.sockets[0].getsockname()[1], "ping")
    server.close()
    assert (code, json.loads(out)["error"]["code"]) == (5, "cookie")
    assert "forged" not in out + error


async def test_the_cli_shows_a_remote_traceback_only_with_debug(start_node: NodeFactory) -> None:
    """The traceback of a handler crosses to members, who are trusted; the command shows its last line, and no more."""
    a = await start_node("a", config=Config(encryption="off"))  # the relay writes signed records
    for options in ((), ("--debug",)):
        async with Interceptor(a, instead_of_the_reply(raised_deep_inside())) as between:
            code, out, error = await command(between.port, *options, "-o", "table", "ping")
        assert (code, out) == (1, "")
        assert "what the user may know" in error
        assert ("raised_deep_inside" in error) is bool(options)
        assert ("Traceback" in error) is bool(options)


def raised_deep_inside() -> bytes:
    """An error as a node packs it, with its traceback."""
    try:
        raise ValueError("what the user may know")
    except ValueError as error:
        return pack_exception(error)


def instead_of_the_reply(payload: bytes) -> FrameHandler:
    """Act as a relay that knows the cookie and replaces each reply with this error."""
    writers: dict[Connection, tuple[RecordReader, RecordWriter]] = {}

    async def passes(passage: Connection, way: Direction, number: int, frame: bytes) -> None:
        if way is Direction.OUT or number < 2:
            passage.send(way, frame)
            return
        if passage not in writers:
            key = passage.keys()[1].by_responder
            writers[passage] = RecordReader(key, MAX_RECORD_SIZE), RecordWriter(key)
        reader, writer = writers[passage]
        for parts in reader.feed(frame):
            told = [part(kind, body) for kind, body in parts]
            for at, (kind, body) in enumerate(parts):
                if kind == Kind.DATA and body[1:3] == b"\x93\x04":
                    told[at] = data([pack_error(msgpack.unpackb(body)[0][1], Code.RAISED, payload, maybe=True)])
            passage.send(way, writer.seal(told))

    return passes
