"""Misbehaving peers, which tests connect to their own nodes over TCP.

`send_stranger` acts as a peer without the cookie. `Interceptor` is a proxy that can alter the wire messages between
two nodes. `Liar` is a member that sends false information.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from enum import Enum
from types import TracebackType
from typing import Any, Self

from clusterkit import GenServer, Node, call, cast
from clusterkit.base.identity import NodeId
from clusterkit.base.version import RELEASE
from clusterkit.core.gossip.protocol.messages import Hello, pack
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.state import RingState
from clusterkit.core.transport.base import Stream
from clusterkit.core.transport.handshaking import initiate
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.values.payload import encode
from clusterkit.core.wire.handshake import Initiator
from clusterkit.core.wire.messages import pack_ring
from clusterkit.core.wire.proof import Party, RecordKeys, Role, expand, prepare_cookies, sha256
from clusterkit.core.wire.record import Kind, Part, RecordReader, RecordWriter, part
from clusterkit.core.wire.session import Resume
from clusterkit.runtime import Tasks, now
from tests.conftest import COOKIE, QUICK
from tests.support.messages import pack_cast

HELLO = b"CKT1\x01" + bytes(32)
MAX_RECORD_SIZE = 1 << 20
TIMEOUT = 30.0
SLOW = replace(
    QUICK, proof_timeout=60.0, handshake_timeout=60.0, drain_timeout=0.2
)  # so that no handshake ends by a timeout


def hello_message(node: NodeId) -> bytes:
    """Return the packed Hello that makes ``node`` a member."""
    ring = RingState(Writer(node.name, node.incarnation))
    change = ring.announce(node.host, node.port, b"", 0.0)
    claim = Claim(node.incarnation, 0, Rank.ALIVE, True)
    ring.merge_claim(node.name, claim)
    return pack_ring(pack(Hello(node, True, change, claim, None, (ring.ring_digest, ring.claims_digest))))


class Inbox(GenServer):
    """Records the messages that it receives, and has one call that waits for its gate."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.gate = asyncio.Event()

    @cast
    async def take(self, value: Any) -> None:
        self.seen.append(value)

    @cast
    async def take_name(self) -> None:
        self.seen.append(self.caller.peer.name)

    @call
    async def echo(self, value: Any) -> Any:
        return value

    @call
    async def wait(self) -> str:
        await self.gate.wait()
        return "the answer"


async def start_inbox(node: Node) -> Inbox:
    """Start an `Inbox` actor named "inbox"."""
    inbox = Inbox()
    await node.start(inbox, name="inbox")
    return inbox


# -- a peer without the cookie


async def send_stranger(node: Node, *pieces: bytes) -> bytes:
    """Connect without a cookie, write each piece separately, and return all bytes received until the node closes."""
    reader, writer = await asyncio.open_connection(node.id.host, node.id.port)
    try:
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
        return await until_closed(reader)
    except ConnectionError:
        return b""
    finally:
        writer.transport.abort()


async def until_closed(reader: asyncio.StreamReader) -> bytes:
    """Return all bytes received until the other end closes. Fails after `TIMEOUT` seconds."""
    seen = b""
    async with asyncio.timeout(TIMEOUT):
        with contextlib.suppress(ConnectionError):
            while more := await reader.read(65536):
                seen += more
    return seen


# -- a proxy between two nodes


class Direction(Enum):
    """The direction of a message."""

    OUT = "to the one that was dialled"
    BACK = "to the one that dialled"


class Connection:
    """One intercepted connection: the messages sent so far, and both ends."""

    def __init__(self, listener: asyncio.StreamWriter, dialler: asyncio.StreamWriter) -> None:
        self.ends = {Direction.OUT: listener, Direction.BACK: dialler}
        self.frames: dict[Direction, list[bytes]] = {Direction.OUT: [], Direction.BACK: []}
        self.over = asyncio.Event()

    def send(self, way: Direction, data: bytes) -> None:
        """Send bytes in the direction ``way``."""
        self.ends[way].write(data)

    def keys(self, cookie: str | bytes = COOKIE) -> tuple[RecordKeys, RecordKeys]:
        """Derive the keys for proofs and records from the sent messages, as a holder of the cookie would."""
        (hello, auth_i, *_), (chal, auth_r, *_) = self.frames[Direction.OUT], self.frames[Direction.BACK]
        secret, t1 = prepare_cookies(cookie)[0], sha256(hello, chal)
        t2 = sha256(t1, auth_i, auth_r)
        auth, records = expand(secret, b"clusterkit/1 auth", t1), expand(secret, b"clusterkit/1 records", t2)
        return RecordKeys(*auth), RecordKeys(*records)


FrameHandler = Callable[[Connection, Direction, int, bytes], Awaitable[None]]


async def forward_unchanged(passage: Connection, way: Direction, _: int, frame: bytes) -> None:
    """Forward a frame without altering it."""
    passage.send(way, frame)


class Interceptor:
    """A proxy in front of ``target``. It gives each complete message to ``passes``, which forwards or alters it.

    In each direction, message 0 is HELLO or CHAL, 1 is the proof, and 2 is the first record.
    """

    def __init__(self, target: Node, passes: FrameHandler = forward_unchanged) -> None:
        self.target = target
        self.passages: list[Connection] = []
        self._passes = passes
        self._tasks = Tasks("between")
        self._server: asyncio.Server | None = None

    @property
    def port(self) -> int:
        """The port to dial instead of the target's port."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    @property
    def address(self) -> str:
        """The proxy's address, for use as a seed."""
        return f"127.0.0.1:{self.port}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(
            lambda *both: self._tasks.spawn(self._serve(*both), "passage"), "127.0.0.1", 0
        )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._server is not None
        self._server.close()
        await self._tasks.aclose()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, to_target = await asyncio.open_connection(self.target.id.host, self.target.id.port)
        passage = Connection(to_target, writer)
        self.passages.append(passage)
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(self._carry(passage, Direction.OUT, reader))
                both.create_task(self._carry(passage, Direction.BACK, there))
        finally:
            passage.over.set()
            for end in passage.ends.values():
                end.transport.abort()

    async def _carry(self, passage: Connection, way: Direction, reader: asyncio.StreamReader) -> None:
        frames = passage.frames[way]
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                frames.append(await _read_frame(reader, len(frames)))
                await self._passes(passage, way, len(frames) - 1, frames[-1])
                await passage.ends[way].drain()
        with contextlib.suppress(OSError):
            passage.ends[way].write_eof()


async def _read_frame(reader: asyncio.StreamReader, number: int) -> bytes:
    if number == 0:
        return await reader.readexactly(37)
    width, tag = (2, 0) if number == 1 else (4, 16)
    head = await reader.readexactly(width)
    return head + await reader.readexactly(int.from_bytes(head, "big") + tag)


# -- a member that lies


class Liar:
    """Holds the cookie, and sends arbitrary data over a connection that it has authenticated and opened."""

    def __init__(self, stream: Stream, keys: RecordKeys) -> None:
        self.stream = stream
        self.theirs: Resume
        self.heard = b""  # the node's records
        self._writer = RecordWriter(keys.by_initiator)
        self._reader = RecordReader(keys.by_responder, MAX_RECORD_SIZE)
        self._parts: list[Part] = []

    @classmethod
    async def dial(
        cls,
        node: Node,
        name: str = "liar",
        *,
        role: Role = Role.NODE,
        incarnation: int = 1 << 60,
        resume: Resume | None = None,
    ) -> Self:
        """Authenticate to a node and open a link. Raises the handshake's error if the node refuses."""
        me = Party(name, incarnation, "test", role, release=RELEASE)
        stream = await TcpNetwork().connect(node.id.host, node.id.port)
        key = prepare_cookies(COOKIE)[0]
        machine = Initiator(me, key, os.urandom(32), expected=None, known_incarnation=lambda _: 0, now=now())
        try:
            proven = await initiate(stream, machine, me, lambda: None)
        except BaseException:
            stream.abort()
            raise
        liar = cls(stream, proven.keys)
        liar.send(part(Kind.RESUME, (resume or Resume(1, 0, 0, MAX_RECORD_SIZE)).pack()))
        kind, body = (await liar.parts(1))[0]
        assert kind == Kind.RESUME
        liar.theirs = Resume.unpack(body)
        return liar

    def seal(self, *parts: bytes) -> bytes:
        """Build the next record without sending it."""
        return self._writer.seal(parts)

    def send(self, *parts: bytes) -> None:
        """Send the parts as the next record."""
        self.stream.write(self.seal(*parts))

    def say(self, *messages: bytes) -> None:
        """Send packed kernel messages in one record."""
        self.send(data(messages))

    async def parts(self, count: int) -> list[Part]:
        """Read until the node has sent ``count`` parts or has closed, and return all parts received so far."""
        async with asyncio.timeout(TIMEOUT):
            with contextlib.suppress(ConnectionError):
                while len(self._parts) < count and (more := await self.stream.read(65536)):
                    self.heard += more
                    for parts in self._reader.feed(more):
                        self._parts += parts
        return self._parts

    async def all_parts(self) -> list[Part]:
        """Read until the node closes, and return all parts that it sent."""
        try:
            return await self.parts(1 << 30)
        finally:
            self.stream.abort()


def data(messages: Iterable[bytes]) -> bytes:
    """Return a DATA part that contains the packed messages."""
    bodies = list(messages)
    return part(Kind.DATA, b"\xdc" + len(bodies).to_bytes(2, "big") + b"".join(bodies))


def cast_to_inbox(handler: str, *values: Any) -> bytes:
    """Return a packed cast to the `Inbox` actor."""
    return pack_cast("inbox", handler, encode(list(values)), None)
