"""Real nodes refuse replayed, forged and redirected messages, and reveal nothing that helps to forge one."""

import ast
import asyncio
import base64
import hmac
import logging
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

import pytest

from clusterkit import AdminClient, AuthFailed, DeadLetter, LinkDown, LinkUp, NameConflict, Node
from clusterkit.base.identity import NodeId
from clusterkit.core.values.payload import encode
from clusterkit.core.wire import handshake, proof, record
from clusterkit.core.wire.messages import Code, pack_error, pack_reply
from clusterkit.core.wire.proof import Party, Role, prepare_cookies
from clusterkit.core.wire.record import Kind, part
from clusterkit.core.wire.session import Resume
from clusterkit.errors import WrongNode
from tests.conftest import COOKIE, QUICK, NodeFactory, eventually
from tests.integration.support.attackers import (
    HELLO,
    MAX_RECORD_SIZE,
    SLOW,
    Connection,
    Direction,
    Inbox,
    Interceptor,
    Liar,
    cast_to_inbox,
    data,
    hello_message,
    send_stranger,
    start_inbox,
    until_closed,
)
from tests.support.encryption import encryption_required

pytestmark = pytest.mark.quick

MARK = "the marked message"
LONG = MARK * 200  # its size identifies its record, even an encrypted one
TRANSPORT = "clusterkit.transport"
SECRET = "xSbD9aH3fUeYvTqLr0Wk"

LiarFactory = Callable[..., Awaitable[Liar]]


@pytest.fixture
async def lie() -> AsyncIterator[LiarFactory]:
    """Dial a node as `Liar.dial` does; what is still open when the test ends is dropped."""
    with ExitStack() as stack:

        async def dial(node: Node, name: str = "liar", **more: Any) -> Liar:
            liar = await Liar.dial(node, name, **more)
            stack.callback(liar.stream.abort)
            return liar

        yield dial


@pytest.fixture(params=[nullcontext, encryption_required], ids=["signed", "encrypted"])
def both_modes(request):
    with request.param():
        yield


# -- replay


@pytest.mark.usefixtures("both_modes")
async def test_a_captured_frame_cannot_be_replayed(start_node: NodeFactory) -> None:
    """The second copy of a frame ends the link, and is not delivered."""

    async def twice(passage: Connection, way: Direction, _: int, frame: bytes) -> None:
        passage.send(way, frame)
        if len(frame) > len(LONG):
            passage.send(way, frame)

    a, b = await start_node("a"), await start_node("b", ring=None)
    inbox = await start_inbox(a)
    async with Interceptor(a, twice) as between:
        await b.ring.join("test", [between.address])
        ref = b.ref(Inbox, "inbox", on="a")
        await ref.cast(Inbox.take, LONG)
        await between.passages[0].over.wait()
        assert a.stats()["invalid_checksum"] == 1
        await ref.cast(Inbox.take, "after")
        await eventually(lambda: "after" in inbox.seen)
    assert inbox.seen == [LONG, "after"]


@pytest.mark.usefixtures("both_modes")
async def test_a_recorded_session_cannot_be_replayed_to_either_side(start_node: NodeFactory) -> None:
    """A whole recorded session gets a challenge, and nothing else."""
    a = await start_node("a", config=SLOW)
    async with Interceptor(a) as between:
        async with AdminClient("127.0.0.1", between.port, cookie=COOKIE) as client:
            assert (await client.call("ping"))["name"] == "a"
        recorded = between.passages[0].frames

        async def play(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"".join(recorded[Direction.BACK]))
            await until_closed(reader)
            writer.transport.abort()

        server = await asyncio.start_server(play, "127.0.0.1", 0)
        with pytest.raises(AuthFailed):
            async with AdminClient("127.0.0.1", server.sockets[0].getsockname()[1], cookie=COOKIE):
                pass
        server.close()
    refused = a.stats()["refused"]
    for _ in range(20):
        assert (await send_stranger(a, *recorded[Direction.OUT]))[37:] == b""
    assert a.stats()["refused"] == refused + 20


# -- leaks of a valid MAC


def shown(secret: bytes) -> list[str]:
    """Return the usual text encodings of the first bytes of a secret."""
    start = secret[:9]
    numbers = ", ".join(map(str, start))
    return [
        start.hex(),
        start.hex().upper(),
        start.hex(" "),
        base64.b64encode(start).decode(),
        repr(start)[2:-1],
        numbers,
    ]


def forged(passage: Connection, number: int, frame: bytes) -> tuple[bytes, bytes]:
    """A record changed in its payload, and the tag that would be right for it."""
    changed = frame.replace(MARK.encode(), MARK.upper().encode())
    signed = number.to_bytes(8, "big") + changed[:-16]
    _, keys = passage.keys(SECRET)
    return changed, hmac.digest(keys.by_initiator, signed, "sha256")


async def test_no_log_error_event_or_response_reveals_a_valid_mac(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    """A message that contained the expected MAC would let an attacker forge any record."""
    caplog.set_level(logging.DEBUG)
    secrets: list[bytes] = [SECRET.encode(), *prepare_cookies(SECRET)]
    texts: list[str] = []
    proven = bytearray()

    async def forge(passage: Connection, way: Direction, number: int, frame: bytes) -> None:
        if MARK.encode() in frame:
            frame, tag = forged(passage, number - 2, frame)
            secrets.append(tag)
        elif way is Direction.BACK and number == 1 and passage is not between.passages[0]:
            auth, _ = passage.keys(SECRET)
            frame = frame[:-33] + b"x" + frame[-32:]
            secrets.append(hmac.digest(auth.by_responder, passage.frames[Direction.OUT][1] + frame[:-32], "sha256"))
        elif way is Direction.OUT and number == 1:
            proven[:] = frame
        passage.send(way, frame)

    signed = QUICK.with_defaults(encryption="off")  # so that this test can compute the keys
    a, b = await start_node("a", cookie=SECRET, config=signed), await start_node("b", ring=None, cookie=SECRET)

    def tell(event: object) -> None:
        texts.append(repr(event))

    for node in (a, b):
        node.on(DeadLetter, tell)
        node.on(LinkUp, tell)
        node.on(LinkDown, tell)
    async with Interceptor(a, forge) as between:
        await b.ring.join("test", [between.address])
        await b.ref(Inbox, "inbox", on="a").cast(Inbox.take, MARK)
        await between.passages[0].over.wait()
        secrets += [key for pair in between.passages[0].keys(SECRET) for key in (pair.by_initiator, pair.by_responder)]
        texts += [repr(pair) for pair in between.passages[0].keys(SECRET)]
        with pytest.raises(AuthFailed) as caught:
            async with AdminClient("127.0.0.1", between.port, cookie=SECRET):
                pass
        texts += [*traceback.format_exception(caught.value), repr(caught.value.__dict__)]
    reader, writer = await asyncio.open_connection("127.0.0.1", a.id.port)
    writer.write(HELLO)
    challenge = await reader.readexactly(37)
    key, _ = proof.expand(prepare_cookies(SECRET)[0], b"clusterkit/1 auth", proof.sha256(HELLO, challenge))
    secrets += [key, hmac.digest(key, bytes(proven[:-32]), "sha256")]
    writer.write(proven)
    assert await until_closed(reader) == b""
    writer.transport.abort()
    await eventually(lambda: a.stats()["invalid_checksum"] == 2)
    texts += [repr(node.stats()) for node in (a, b)]
    logged = caplog.text + "".join(repr((each.msg, each.args)) for each in caplog.records)
    everything = "\n".join([logged, *texts])
    assert len(secrets) >= 10  # more when the message was sent over another connection again
    assert [secret for secret in secrets for form in shown(secret) if form in everything] == []


# -- constant time


CHECKED = [Path(module.__file__) for module in (handshake, record, proof) if module.__file__]
_MACS = {"digest", "hexdigest", "next"}  # methods that compute a MAC


def _calls(node: ast.AST, names: set[str]) -> bool:
    return any(
        isinstance(each, ast.Call) and isinstance(each.func, ast.Attribute) and each.func.attr in names
        for each in ast.walk(node)
    )


def variable_time(tree: ast.AST) -> Iterator[str]:
    """Yield each variable-time comparison of a MAC, and each early exit from a loop over cookies."""
    for function in [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]:
        macs = {
            target.id
            for node in ast.walk(function)
            if isinstance(node, ast.Assign) and _calls(node.value, _MACS)
            for target in node.targets
            if isinstance(target, ast.Name)
        }
        for node in ast.walk(function):
            if isinstance(node, ast.Compare) and (
                _calls(node, _MACS) or any(isinstance(each, ast.Name) and each.id in macs for each in ast.walk(node))
            ):
                yield f"{function.name}: {ast.unparse(node)}"
            if isinstance(node, ast.For | ast.While) and _calls(node, {"compare_digest"}):
                ways_out = (ast.Return, ast.Break, ast.Raise, ast.Continue)
                yield from (f"{function.name}: way out" for each in ast.walk(node) if isinstance(each, ways_out))


class _PlainEquality(ast.NodeTransformer):
    """Puts == where a comparison in constant time stood."""

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if ast.unparse(node.func) in ("hmac.compare_digest", "compare_digest"):
            return ast.Compare(node.args[0], [ast.Eq()], [node.args[1]])
        return node


def test_macs_are_compared_in_constant_time() -> None:
    """An ordinary comparison reveals how many bytes are right, so only compare_digest may see two MACs."""
    trees = [ast.parse(path.read_text()) for path in CHECKED]
    assert [fault for tree in trees for fault in variable_time(tree)] == []
    assert sum(ast.unparse(tree).count("compare_digest(") for tree in trees) == 3  # two proofs, and the records
    # the check finds plain comparisons
    assert sum(1 for tree in trees for _ in variable_time(_PlainEquality().visit(tree))) == 3


async def test_each_of_several_configured_cookies_is_accepted(start_node: NodeFactory) -> None:
    """The time that a proof takes to check must not reveal which cookie matched."""
    cookies = [f"cookie number {number} of four" for number in range(4)]
    a = await start_node("a", cookie=cookies)
    for cookie in cookies:
        async with AdminClient("127.0.0.1", a.id.port, cookie=cookie) as client:
            assert (await client.call("ping"))["name"] == "a"


# -- verify, then parse


def malformed_proof(change: int) -> bytes:
    """An AUTH_I with fields that break their rules, and a MAC that is wrong."""
    me = Party("b", 1 << 60, "test")
    good = proof.proof(3, me, Role.NODE, lambda _: bytes(32))
    return good[:change] + bytes(b ^ 0xFF for b in good[change:-32]) + good[-32:]


@pytest.mark.parametrize("change", range(2, 25, 3))
async def test_a_proof_is_verified_before_parsing(
    change: int, start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    """Broken fields under a wrong MAC are never read."""
    caplog.set_level(logging.DEBUG, TRANSPORT)
    a = await start_node("a", config=SLOW)
    await send_stranger(a, HELLO, malformed_proof(change))
    assert [line.rpartition(": ")[2] for line in caplog.messages if "127.0.0.1" in line] == ["INVALID_CHECKSUM"]


MALFORMED = {
    "no msgpack": part(Kind.DATA, b"\xc1"),
    "no message": part(Kind.DATA, b"\x91\x93\x63\x01\x02"),
    "a part too long": b"\x00\x00\xff\xff\x02\x90",
    "an unknown kind": part(99, b"\x00"),
}


@pytest.mark.parametrize("right", [False, True], ids=["wrong-tag", "right-tag"])
@pytest.mark.parametrize("what", MALFORMED)
async def test_a_record_is_verified_before_parsing(
    what: str, right: bool, start_node: NodeFactory, lie: LiarFactory, caplog: pytest.LogCaptureFixture
) -> None:
    """Only a record with a right tag is parsed, breaks the protocol and ends its session; a forged one ends its link."""
    caplog.set_level(logging.DEBUG, TRANSPORT)
    a = await start_node("a", config=SLOW)
    liar = await lie(a)
    liar.say(hello_message(NodeId("liar", "127.0.0.1", 9, 1 << 60)))  # a member: its session waits for it
    sealed = liar.seal(MALFORMED[what])
    liar.stream.write(sealed if right else sealed[:-1] + bytes([sealed[-1] ^ 1]))
    await liar.all_parts()
    await eventually(lambda: caplog.messages)
    assert ("INVALID_CHECKSUM" in caplog.text) is not right
    again = await lie(a, resume=Resume(1, liar.theirs.own, 1, MAX_RECORD_SIZE))
    assert (again.theirs.own == liar.theirs.own) is not right


# -- the identity of the sender


async def test_a_peer_cannot_answer_a_call_made_to_another_peer(start_node: NodeFactory, lie: LiarFactory) -> None:
    """Only the peer that was called can answer, even if another one guesses the id of the call."""
    a, b = await start_node("a"), await start_node("b", ring=None)
    inbox = await start_inbox(a)
    await b.ring.join("test", [a.id.address])
    waiting = asyncio.create_task(b.ref(Inbox, "inbox", on="a").call(Inbox.wait))
    liars = [await lie(b, "c"), await lie(b, "a", role=Role.CLIENT)]
    for liar in liars:
        for number in range(300):
            liar.say(pack_reply(number, encode("a lie")), pack_error(number, Code.RAISED, encode({}), maybe=False))
    await eventually(lambda: b.stats()["late_replies"] == 1_200)
    assert not waiting.done()
    inbox.gate.set()
    assert await waiting == "the answer"


async def test_the_sender_name_comes_from_the_handshake_and_cannot_be_spoofed(
    start_node: NodeFactory, lie: LiarFactory
) -> None:
    """The handshake identifies the sender, and nobody can take a live member's name."""
    a, b = await start_node("a"), await start_node("b", ring=None)
    inbox = await start_inbox(a)
    await b.ring.join("test", [a.id.address])
    with pytest.raises(NameConflict):
        await lie(a, "b")
    liar = await lie(a, "c")
    liar.say(cast_to_inbox("take_name"))
    await b.ref(Inbox, "inbox", on="a").cast(Inbox.take_name)
    await eventually(lambda: len(inbox.seen) == 2)
    assert sorted(inbox.seen) == ["b", "c"]


async def test_a_hello_that_announces_another_identity_is_ignored(start_node: NodeFactory, lie: LiarFactory) -> None:
    """A member announces itself: not a ghost, nor a later incarnation or another address of a living one."""
    a, b = await start_node("a"), await start_node("b", ring=None)
    inbox = await start_inbox(a)
    await b.ring.join("test", [a.id.address])
    liar = await lie(a, "c", incarnation=1 << 60)
    for name, incarnation in (("ghost", 1), ("b", 1 << 63), ("b", b.id.incarnation), ("c", (1 << 60) + 1)):
        liar.say(hello_message(NodeId(name, "127.0.0.1", 9, incarnation)))
    liar.say(cast_to_inbox("take", "the end"))
    await eventually(lambda: inbox.seen)
    assert a.ring.nodes == [a.id, b.id]
    await a.ping("b")


# -- direction and destination


@pytest.mark.usefixtures("both_modes")
async def test_a_record_reflected_to_its_sender_is_rejected(start_node: NodeFactory) -> None:
    """A record that is sent back to its author ends the link."""

    async def reflect(passage: Connection, way: Direction, _: int, frame: bytes) -> None:
        passage.send(way, frame)
        if len(frame) > len(LONG):
            passage.send(Direction.BACK if way is Direction.OUT else Direction.OUT, frame)

    a, b = await start_node("a"), await start_node("b", ring=None)
    inboxes = [await start_inbox(a), await start_inbox(b)]
    async with Interceptor(a, reflect) as between:
        await b.ring.join("test", [between.address])
        await b.ref(Inbox, "inbox", on="a").cast(Inbox.take, LONG)
        await between.passages[0].over.wait()
    await eventually(lambda: inboxes[0].seen == [LONG])
    assert inboxes[1].seen == []


async def test_a_record_is_valid_only_on_its_own_link_and_direction(start_node: NodeFactory, lie: LiarFactory) -> None:
    """A record with the right sequence number is refused on another link, and in the other direction."""
    a, d = await start_node("a", config=SLOW), await start_node("d", config=SLOW)
    inboxes = [await start_inbox(a), await start_inbox(d)]
    author = await lie(a, "author")
    sealed = author.seal(data([cast_to_inbox("take", MARK)]))
    others = [await lie(a, "other"), await lie(d, "author")]
    for other in others:
        other.stream.write(sealed)
        await other.all_parts()
    mirror = await lie(a, "mirror")
    await mirror.parts(2)
    mirror.stream.write(mirror.heard[4 + 33 + 16 :])  # the node's own record of that number, in the same session
    await mirror.all_parts()
    author.stream.write(sealed)
    await eventually(lambda: inboxes[0].seen == [MARK])
    assert inboxes[1].seen == []
    assert (a.stats()["invalid_checksum"], d.stats()["invalid_checksum"]) == (2, 1)


async def test_a_handshake_relayed_to_another_node_is_refused(start_node: NodeFactory) -> None:
    """The proof names the node that answers, so the dialler sees that it reached the wrong one."""
    a, b, c = await start_node("a"), await start_node("b"), await start_node("c", ring=None)
    inbox = await start_inbox(b)
    async with Interceptor(b) as relay:
        with pytest.raises(WrongNode, match="'a'.*'b'"):
            await c.ring.join("test", [f"a@{relay.address}"])
        assert len(relay.passages[0].frames[Direction.OUT]) == 2  # HELLO and the proof, and no record
    assert (a.ring.nodes, b.ring.nodes, inbox.seen) == ([a.id], [b.id], [])


async def test_a_handshake_relayed_to_its_sender_is_refused(start_node: NodeFactory) -> None:
    """A node that receives its own handshake recognizes its name, and does not link to itself."""
    a = await start_node("a", ring=None)
    async with Interceptor(a) as relay:
        await a.ring.join("test", [relay.address])
        await relay.passages[0].over.wait()
        assert len(relay.passages[0].frames[Direction.OUT]) == 2
    assert a.ring.nodes == [a.id]
    assert list(a.kernel.links) == []
