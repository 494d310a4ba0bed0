"""A Python client for clusterkit, and a minimal ring member, written from docs/contributing/wire.md alone.

python examples/call_without_clusterkit.py 127.0.0.1:7022 [RING]

It prints the members that the node lists. Given the id of the node's ring, it also joins as a member for five seconds.
It needs the packages msgpack and cryptography. The client encrypts, but does not resume sessions. The member has no
actors, and adopts the state of the node that it joined through. A full member would also listen, dial the others, probe
them and merge states.
"""

import hashlib
import hmac
import os
import secrets
import socket
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

RESUME, DATA, ACK, PING, PONG, GOODBYE = range(1, 7)


def pack(value: Any) -> bytes:
    return bytes(msgpack.packb(value) or b"")


def mac(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")


def two_keys(prk: bytes, label: bytes, context: bytes = b"") -> tuple[bytes, bytes]:
    info = label + b"\0" + context
    first = mac(prk, info + b"\1")
    return first, mac(prk, first + info + b"\2")


def ciphers(secret: bytes) -> Iterator[tuple[AESGCM, bytes]]:
    """Yield the cipher and the nonce for each record of one direction. A key lasts for 1,024 records."""
    while True:
        key, secret = two_keys(secret, b"clusterkit/2 key")
        cipher = AESGCM(key)
        for number in range(1024):
            yield cipher, number.to_bytes(12, "big")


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
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or a call waits behind the last ACK
            self.prove(cookie, role, ring.encode(), name.encode())
            self.received = self.calls = 0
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
        if not chal.endswith(b"CKT2AEAD"):
            raise ConnectionError('the node does not encrypt: start it with encryption="preferred" or "required"')

        private = X25519PrivateKey.from_private_bytes(secrets.token_bytes(32))
        t1 = hashlib.sha256(hello + chal).digest()
        key_i, key_r = two_keys(prk, b"clusterkit/1 auth", t1)
        fields = bytes((3, 2, role)) + self.boot.to_bytes(8, "big")
        fields += bytes((len(ring),)) + ring + bytes((len(name),)) + name + private.public_key().public_bytes_raw()
        auth_i = (len(fields) + 32).to_bytes(2, "big") + fields
        auth_i += mac(key_i, auth_i)
        self.sock.sendall(auth_i)

        auth_r = self.read(2)
        size = int.from_bytes(auth_r, "big")
        if not 46 <= size <= 205:
            raise ConnectionError("no proof")
        auth_r += self.read(size)
        if not hmac.compare_digest(auth_r[-32:], mac(key_r, auth_i + auth_r[:-32])):
            raise ConnectionError("the node could not prove the cookie")
        if auth_r[3:5] != b"\2\0":
            raise ConnectionError(f"refused: version {auth_r[3]}, status {auth_r[4]}")

        shared = private.exchange(X25519PublicKey.from_public_bytes(auth_r[-64:-32]))  # refuses a result of zeros
        salt, _ = two_keys(prk, b"clusterkit/2 derived")
        t2 = hashlib.sha256(t1 + auth_i + auth_r).digest()
        self.out, self.into = map(ciphers, two_keys(mac(salt, shared), b"clusterkit/2 records", t2))

    def send(self, *parts: tuple[int, bytes]) -> None:
        payload = b"".join((len(body) + 1).to_bytes(4, "big") + bytes((kind,)) + body for kind, body in parts)
        length = len(payload).to_bytes(4, "big")
        cipher, nonce = next(self.out)
        self.sock.sendall(length + cipher.encrypt(nonce, payload, length))

    def receive(self) -> list[Any]:
        """Read one record; return the messages in it. Answers PING, acknowledges DATA."""
        length = self.read(4)
        size = int.from_bytes(length, "big")
        if not 5 <= size <= 1 << 20:
            raise ConnectionError("a record of a wrong length")
        cipher, nonce = next(self.into)
        try:
            payload = cipher.decrypt(nonce, self.read(size + 16), length)
        except InvalidTag:
            raise ConnectionError("a record with a wrong tag") from None

        messages: list[Any] = []
        at = 0
        while at < len(payload):
            end = at + 4 + int.from_bytes(payload[at : at + 4], "big")
            kind, body = payload[at + 4], payload[at + 5 : end]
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
