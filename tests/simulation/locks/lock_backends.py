"""The product's lock registers on a simulated disk, on a model of etcd's gateway, and on a model of a database."""

import asyncio
import json
import random
import sqlite3
from contextlib import nullcontext
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from clusterkit.config import Config
from clusterkit.core.disk.sqlite import SqliteFile
from clusterkit.runtime import Threads
from clusterkit.services.locks.database import DatabaseRegisters
from clusterkit.services.locks.etcd import EtcdRegisters
from clusterkit.services.locks.one_machine import KIND, OneMachine
from clusterkit.services.locks.registers import Registers, Versioned
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.plan import EXPIRE, REGISTER, Plan, Row, Snapshot
from tests.simulation.locks.lock_histories import LEASE, SECONDS, TIMEOUT, Channel, DriftingLoop, World
from tests.support.lock_checker import Access
from tests.support.registers import MemoryRegisters

FULL = 2  # sqlite syncs each commit


class OneFile:
    """The file of one machine. A power failure ends all nodes, and undoes all changes since the last sync."""

    seconds = SECONDS

    def __init__(self, loop: DriftingLoop) -> None:
        self.chance = random.Random(f"registers:{loop.seed}")
        self.is_faulty = True
        self._files: list[OneMachine] = []  # one for each start of the machine
        db = sqlite3.connect(":memory:", isolation_level=None)
        db.executescript(f"{KIND.schema} INSERT INTO place VALUES ('simulated', 0);")
        self._boot(db)

    def _boot(self, db: sqlite3.Connection) -> None:
        db.execute(f"PRAGMA synchronous = {FULL}")
        writers = SimpleNamespace(held=nullcontext, close=lambda: None)  # there is one connection, and no real file
        with patch("clusterkit.services.locks.one_machine.WriterLock", lambda _: writers):
            file = OneMachine(SqliteFile(Path("simulated"), KIND, db), Threads(1, "simulated"))
        file._boot = b"start %d" % len(self._files)
        file._recover()
        self._files.append(file)
        self.committed(file)

    def committed(self, file: OneMachine) -> None:
        if file is self._files[-1] and file._db.execute("PRAGMA synchronous").fetchone()[0] == FULL:
            self._disk = file._db.serialize()

    def registers(self, node: str, channel: Channel, dead: set[str]) -> Registers:
        return FileView(self, self._files[-1], channel, dead)

    async def trouble(self, world: World) -> None:
        if self.chance.random() < 0.6:  # else few requests would live long
            return
        world.faults["power failure"] += 1
        db = sqlite3.connect(":memory:", isolation_level=None)
        db.deserialize(self._disk)
        self._boot(db)
        for key in dict.fromkeys(each.key for each in world.accesses):
            (version, value), at = self._files[-1]._read(key), world.tick()
            world.accesses.append(Access(str(at), key, "restore", at, at, 0, version, value.hex() if value else None))
        for life in list(world.lives.values()):
            world.crash(life)

    async def aclose(self) -> None:
        for file in self._files:
            await file.aclose()


class FileView(MemoryRegisters):
    """The file as one incarnation of a node accesses it."""

    def __init__(self, place: OneFile, file: OneMachine, channel: Channel, dead: set[str]) -> None:
        super().__init__()
        self.ended = dead
        self._place = place
        self._file = file
        self._channel = channel

    async def read(self, key: str) -> Versioned:
        return await self._channel.send(lambda: self._file.read(key))

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        async def change() -> tuple[bool, Versioned]:
            changed, after = await self._file.change(key, seen, value, durable=durable)
            if changed:
                self._place.committed(self._file)
            seems_to_fail = self._place.is_faulty and self._place.chance.random() < 0.02
            return changed and not seems_to_fail, after

        return await self._channel.send(change)


class TwoRings:
    """A database with two rings, in which free registers lose their rows. Nodes b and c are in the second ring.

    For even seeds, node a is in the home. For odd seeds it is a member of 0.12 in the second ring, which knows only
    that ring's keys. Either ring's registers may begin far ahead of the other's.
    """

    seconds = SECONDS

    def __init__(self, loop: DriftingLoop) -> None:
        self.chance = random.Random(f"database:{loop.seed}")
        self.is_faulty = True
        self._of_a = ("lock/second/",) if loop.seed % 2 else ("lock/home/",)
        self._requests = count()
        ahead = f"{REGISTER}lock/{self.chance.choice(['home', 'second'])}/report"
        self._rows = {ahead: Row((5_000).to_bytes(8), b"first", 0.0)}

    def prefixes(self, node: str) -> tuple[str, ...]:
        return self._of_a if node == "a" else ("lock/home/", "lock/second/")

    def registers(self, node: str, channel: Channel, dead: set[str]) -> Registers:
        def submit(operation: KeyOperation) -> Any:
            return channel.send(lambda: self._perform(operation))

        registers = DatabaseRegisters(SimpleNamespace(url=None, identity="simulated", submit=submit))
        registers.may_go_back = False
        return registers

    async def _perform(self, operation: KeyOperation) -> Any:
        plan = Plan([operation._replace(request=b"%d" % next(self._requests))], Snapshot(self._rows, (), 1e9))
        for key, value, request, expires, _ in plan.changes:
            self._rows[key.decode()] = Row(value, request, expires and 0.0)
            if value is None:
                del self._rows[key.decode()]
        return plan.outcomes[0]

    async def trouble(self, world: World) -> None:
        world.faults["expiry"] += 1
        for key in list(self._rows):
            if self.chance.random() < 0.5:
                await self._perform(KeyOperation(EXPIRE, 0, key))

    async def aclose(self) -> None:
        pass


class Etcd:
    """An etcd, with one revision for all keys. During an election it answers 503, whether or not it did what was asked."""

    seconds = SECONDS

    def __init__(self, loop: DriftingLoop) -> None:
        self.chance = random.Random(f"etcd:{loop.seed}")
        self.is_faulty = True
        self._has_leader = True
        self._revision = 1
        self._keys: dict[str, dict[str, str]] = {}

    def registers(self, node: str, channel: Channel, dead: set[str]) -> Registers:
        config = Config(etcd="http://simulated", lock_lease=LEASE, call_timeout=TIMEOUT)

        async def post(url: str, content: str, headers: Any) -> Any:
            return await channel.send(lambda: self._serve(url.removeprefix(config.etcd), json.loads(content)))

        with patch("httpx.AsyncClient", lambda **_: SimpleNamespace(post=post, aclose=self.aclose)):
            return EtcdRegisters(config)

    async def _serve(self, path: str, body: Any) -> Any:
        method = {"/v3/kv/range": self._range, "/v3/kv/txn": self._txn, "/v3/lease/grant": self._grant}[path]
        answer = method(body) if self._has_leader or self.chance.random() < 0.3 else {}
        answer["header"] = {"revision": str(self._revision)}
        if not self._has_leader:
            return SimpleNamespace(status_code=503, is_success=False, text='{"message": "etcdserver: no leader"}')
        return SimpleNamespace(status_code=200, is_success=True, text=json.dumps(answer))

    def _grant(self, body: Any) -> dict[str, Any]:
        return {"ID": "1"}

    def _range(self, body: Any) -> dict[str, Any]:
        return {"kvs": [self._keys[body["key"]]]} if body["key"] in self._keys else {}

    def _txn(self, body: Any) -> dict[str, Any]:
        succeeded = all(map(self._holds, body["compare"]))
        operations = body["success" if succeeded else "failure"]
        return {"succeeded": succeeded, "responses": list(map(self._run, operations))}

    def _holds(self, compare: Any) -> bool:
        field = {"MOD": "mod_revision", "VALUE": "value"}[compare["target"]]
        return bool(self._keys.get(compare["key"], {"mod_revision": "0"}).get(field) == compare[field])

    def _run(self, operation: Any) -> dict[str, Any]:
        if (put := operation.get("request_put")) is None:
            return {"response_range": self._range(operation["request_range"])}
        self._revision += 1
        self._keys[put["key"]] = {"mod_revision": str(self._revision), "value": put["value"]}
        return {"response_put": {}}

    async def trouble(self, world: World) -> None:
        world.faults["election"] += 1
        self._has_leader = False
        await asyncio.sleep(self.chance.uniform(0, LEASE))
        self._has_leader = True

    async def aclose(self) -> None:
        pass
