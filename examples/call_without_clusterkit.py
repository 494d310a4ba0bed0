"""A Python client for clusterkit, and a minimal ring member, written from docs/contributing/wire.md alone.

python examples/call_without_clusterkit.py 127.0.0.1:7022 [RING]

It prints the members that the node lists. Given the id of the node's ring, it also joins as a member for five seconds.
The client checks MACs and tags, but does not resume sessions. The member has no actors, and adopts the state of the
node that it joined through. A full member would also listen, dial the others, probe them and merge states.
"""

import hashlib
import hmac
import os
import secrets
import socket
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any

import msgpack

RESUME, DATA, ACK, PING, PONG, GOODBYE = range(1, 7)


def pack(value: Any) -> bytes:
    return bytes(msgpack.packb(value) or b"")


def mac(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")


def two_keys(prk: bytes, label: bytes, transcript: bytes) -> tuple[bytes, bytes]:
    info = label + b"\0" + hashlib.sha256(transcript).digest()
    first = mac(prk, info + b"\1")
    return first, mac(prk, first + info + b"\2")


class Link:
    """A connection to a node, as a client."""

    def __init__(
        self,
        host: str,
        port: int,
        cookie: bytes,
        name: str = "guest",
        role: int = 2,
        ring: str = "",
        timeout: float = 5.0,
    ) -> None:
        self.boot = (int(time.time() * 1000) - 1_577_836_800_000) << 22 | secrets.randbits(22)
        self.sock = socket.create_connection((host, port), timeout)
        try:
            self.prove(cookie, role, ring.encode(), name.encode())
            self.out = self.into = self.received = self.calls = 0
            self.send((RESUME, bytes([0] * 7 + [1] + [0] * 16) + (1 << 20).to_bytes(4, "big")))
            self.receive()  # the node's RESUME
        except BaseException:
            self.sock.close()
            raise

    def read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            more = self.sock.recv(size - len(data))
            if not more:
                raise ConnectionError("closed by the node: another cookie?")
            data += more
        return data

    def prove(self, cookie: bytes, role: int, ring: bytes, name: bytes) -> None:
        prk = mac(b"clusterkit/1 cookie", cookie)
        hello = b"CKT1\1" + secrets.token_bytes(32)
        self.sock.sendall(hello)
        chal = self.read(37)
        if chal[:5] != b"CKT1\2":
            raise ConnectionError("no clusterkit node")
        t1 = hashlib.sha256(hello + chal).digest()
        key_i, key_r = two_keys(prk, b"clusterkit/1 auth", hello + chal)
        fields = bytes((3, 1, role)) + self.boot.to_bytes(8, "big")
        fields += bytes((len(ring),)) + ring + bytes((len(name),)) + name
        auth_i = (len(fields) + 32).to_bytes(2, "big") + fields
        auth_i += mac(key_i, auth_i)
        self.sock.sendall(auth_i)
        auth_r = self.read(2)
        size = int.from_bytes(auth_r, "big")
        if not 46 <= size <= 173:
            raise ConnectionError("no proof")
        auth_r += self.read(size)
        if not hmac.compare_digest(auth_r[-32:], mac(key_r, auth_i + auth_r[:-32])):
            raise ConnectionError("the node could not prove the cookie")
        if auth_r[3:5] != b"\1\0":
            raise ConnectionError(f"refused: version {auth_r[3]}, status {auth_r[4]}")
        self.key_out, self.key_in = two_keys(prk, b"clusterkit/1 records", t1 + auth_i + auth_r)

    def send(self, *parts: tuple[int, bytes]) -> None:
        payload = b"".join((len(body) + 1).to_bytes(4, "big") + bytes((kind,)) + body for kind, body in parts)
        signed = len(payload).to_bytes(4, "big") + payload
        self.sock.sendall(signed + mac(self.key_out, self.out.to_bytes(8, "big") + signed)[:16])
        self.out += 1

    def receive(self) -> list[Any]:
        """Read one record; return the messages in it. Answers PING, acknowledges DATA."""
        signed = self.read(4)
        if not 5 <= int.from_bytes(signed, "big") <= 1 << 20:
            raise ConnectionError("a record of a wrong length")
        signed += self.read(int.from_bytes(signed, "big"))
        if not hmac.compare_digest(self.read(16), mac(self.key_in, self.into.to_bytes(8, "big") + signed)[:16]):
            raise ConnectionError("a record with a wrong tag")
        self.into += 1
        messages: list[Any] = []
        at = 4
        while at < len(signed):
            end = at + 4 + int.from_bytes(signed[at : at + 4], "big")
            kind, body = signed[at + 4], signed[at + 5 : end]
            if kind == DATA:
                messages += msgpack.unpackb(body)
                self.received += len(msgpack.unpackb(body))
                self.send((ACK, self.received.to_bytes(8, "big")))
            elif kind == PING:
                self.send((PONG, body))
            elif kind == GOODBYE:
                raise ConnectionError("the node said goodbye")
            at = end
        return messages

    def call(self, command: str, args: Sequence[Any], ttl: int = 5000) -> Any:
        self.calls += 1
        request = [1, self.calls, "clusterkit.command", command, ttl, pack(args)]
        self.send((DATA, pack([request])))
        while True:
            for op, number, *rest in self.receive():
                if number == self.calls and op == 4:
                    return msgpack.unpackb(rest[0], timestamp=3)
                if number == self.calls and op == 5:
                    raise RuntimeError(f"{rest[0]}: {msgpack.unpackb(rest[2], timestamp=3)}")

    def close(self, reason: int = 1) -> None:
        self.send((GOODBYE, bytes((reason,))))
        self.sock.close()


def hash64(*parts: object) -> int:
    text = " ".join(map(str, parts)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "big")


def pairs(flat: list[int]) -> Iterable[tuple[int, int]]:
    return zip(flat[::2], flat[1::2], strict=True)


HELLO, HELLO_ACK, CLOSED, ABSENT, INVITE, NEWS, GOT, PROBE, PROBE_ACK = range(9)
ASK, ASKED, URGE, PULL, DELTA, FULL, CLAIMS, PIECE, GOT_PIECE = range(9, 18)


class Member(Link):
    """A member of a ring, through one node."""

    def __init__(self, host: str, port: int, cookie: bytes, ring: str, name: str, address: tuple[str, int]) -> None:
        super().__init__(host, port, cookie, name, 1, ring)
        self.name, self.address, self.news, self.settled = name, address, self.boot, False
        self.claim = [self.boot, 0, 0, True]
        self.ring = 0
        self.boots: dict[str, int] = {}
        self.claims: dict[str, Any] = {name: self.claim}
        self.pieces: list[bytes] = []
        self.hello()

    def say(self, *message: Any) -> None:
        self.send((DATA, pack([[0, pack(message)]])))

    def hello(self) -> None:
        stamp = [int(time.time() * 1000) << 16, 0]
        sibling = [0, 1, self.boot, *stamp, *self.address, b"", *stamp, 1]
        change: Any = [[[self.name], [self.boot]], 0, 1, 0, [sibling], [0, 1], 0, 0, self.claim]
        change = change if self.settled else None
        self.say(HELLO, self.name, self.boot, *self.address, self.settled, change, self.claim, None, self.digests)

    @property
    def digests(self) -> list[int]:
        claims = 0
        for name, boot in self.boots.items():
            claim = self.claims.get(name, [0])
            claim = claim if claim[0] >= boot else [boot, 0, 0, False]
            claims ^= hash64("claim", name, *map(int, claim))
        return [self.ring, claims]

    def run(self, seconds: float) -> None:
        """Act as a member for ``seconds``. Raises `ConnectionError` if this incarnation is removed or superseded."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for op, *rest in self.receive():
                if op == 0:
                    self.hear(*msgpack.unpackb(rest[0]))
                elif op == 1:  # CALL, whose answer is ERROR: no actor is here
                    why = pack("nobody is here")
                    self.send((DATA, pack([[5, rest[0], "no_server", False, why]])))
                elif op in (8, 9):  # MONITOR or LINK, whose answer is DOWN
                    self.send((DATA, pack([[11, rest[0], "noproc"]])))

    def hear(self, kind: int, *args: Any) -> None:
        if kind == HELLO_ACK and not self.settled:
            self.settled = True
            if args[0] is not None:
                self.take_full(args[0])
            self.hello()
            self.pull()
        elif kind in (CLOSED, ABSENT):
            raise ConnectionError("this run is over")
        elif kind == NEWS:
            self.hear_news(args)
        elif kind == PROBE:
            self.say(PROBE_ACK, args[0], self.digests)
            if args[1] != self.digests:
                self.pull()
        elif kind == ASK:
            self.say(ASKED, *args, args[1] == self.name)
        elif kind == DELTA:
            table, _, clock, items = args[0]
            fences = [value for name, _, _, fence, _ in items for value in (name, fence)]
            self.take(table, clock, [item[:2] for item in items], fences, [(item[0], item[4]) for item in items])
        elif kind == FULL:
            self.take_full(args[0])
        elif kind == CLAIMS:
            self.believe(args[0])
        elif kind == PIECE:
            self.hear_piece(*args)

    def hear_piece(self, index: int, count: int, data: bytes) -> None:
        self.say(GOT_PIECE, index)
        self.pieces = [*(self.pieces if index else []), data]
        if len(self.pieces) == count:
            self.hear(*msgpack.unpackb(b"".join(self.pieces)))

    def hear_news(self, news: Sequence[Any]) -> None:
        _origin, number, _tree, wanted, _changes, accusations, _refusals = news
        if wanted:
            self.say(GOT, number)
        for name, (boot, inc, rank, _), _ in accusations:
            if (name, boot) == (self.name, self.boot) and rank in (1, 2) and inc >= self.claim[1]:
                self.claim = [boot, inc + 1, 0, True]
                self.news += 1
                self.say(NEWS, self.name, self.news, 0, False, [], [[name, self.claim, name]], [])
        self.believe([(name, claim) for name, claim, _ in accusations])
        self.pull()

    def pull(self) -> None:
        self.say(PULL, [[[], []], [[], []]], self.digests)  # an empty clock asks for the whole state

    def take_full(self, state: Sequence[Any]) -> None:
        table, clock, entries, fences, _log, _forgotten, claims = state
        self.take(table, clock, entries, fences, claims)

    def take(self, table: Any, clock: Any, entries: Any, fences: Any, claims: Any) -> None:
        names, boots = table
        lists = [its if isinstance(its, list) else [its] if its else [] for its in boots]
        actors = [(name, boot) for name, its in zip(names, lists, strict=True) for boot in its]
        self.ring = 0
        for (name, boot), n in zip(actors, clock[0], strict=True):
            self.ring ^= hash64("count", name, boot, n) if n else 0
        for word, numbered in ("floor", clock[1]), ("fence", fences):
            for name, boot in pairs(numbered):
                self.ring ^= hash64(word, names[name], boot) if boot else 0
        for name, siblings in entries:
            for actor, n, *_ in siblings:
                self.ring ^= hash64("dot", names[name], *actors[actor], n)
        self.boots = {names[name]: max(sibling[2] for sibling in siblings) for name, siblings in entries if siblings}
        self.believe([(names[name], claim) for name, claim in claims if claim])
        known = [boot for name, boot in actors if name == self.name]
        known += [boot for name, boot in pairs(fences) if names[name] == self.name]
        if max(known, default=0) > self.boot:
            raise ConnectionError("a later run of this name is known")

    def believe(self, claims: Iterable[Any]) -> None:
        for name, claim in claims:
            self.claims[name] = max(self.claims.get(name, [0]), claim)
        self.claims[self.name] = self.claim


def main(address: str, ring: str = "") -> None:
    host, _, port = address.rpartition(":")
    cookie = os.environ["CLUSTERKIT_COOKIE"].encode()
    client = Link(host, int(port), cookie)
    for member in client.call("members", []):
        print(member["name"], member["state"])
    client.close()
    if ring:
        guest = Member(host, int(port), cookie, ring, "guest", ("127.0.0.1", 9))
        guest.run(5.0)
        print("members:", *sorted(guest.boots))
        guest.close(2)  # GOODBYE LEAVE


if __name__ == "__main__":
    main(*sys.argv[1:])
