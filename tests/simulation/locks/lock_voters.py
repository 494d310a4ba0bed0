"""Three simulated voters that crash, restart and lose their disks, one at a time so that a majority remains."""

import asyncio
import logging
import random
import sqlite3
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

from clusterkit.core.disk.sqlite import SqliteFile
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.errors import ClusterError, NodeDown
from clusterkit.services.locks import voter_file
from clusterkit.services.locks.registers import Registers, Versioned
from clusterkit.services.locks.voter import Voter
from clusterkit.services.locks.voter_file import VoterFile
from clusterkit.services.locks.voters import Vote, VoterRegisters
from clusterkit.services.locks.voting import Ballot, parse_vote
from tests.simulation.locks.lock_histories import LEASE, Channel, DriftingLoop, World
from tests.support.lock_checker import RecordingRegisters

NAMES = ("x", "y", "z")
DOWN = 2 * LEASE


class MemoryVoter(Voter):
    """A voter with its file in memory."""

    def __init__(self, name: str, file: VoterFile, ask: Any) -> None:
        super().__init__(name, NAMES, StateDirectory(None), ask)
        self._file = file


class Voters:
    """The voters of one history."""

    seconds = 8.0  # a question to three voters costs ten times as much

    def __init__(self, loop: DriftingLoop) -> None:
        self.loop = loop
        self.chance = random.Random(f"voters:{loop.seed}")
        self.is_faulty = True
        self._channel = Channel(loop, self.chance)  # between voters
        self._connections: list[sqlite3.Connection] = []  # also those of lost disks
        self._files = {name: self._new_file(name, 0) for name in NAMES}
        self._running: dict[str, MemoryVoter] = {}
        self._meetings: dict[str, asyncio.Task[None]] = {}
        for name in NAMES:
            self._start(name)

    def _new_file(self, name: str, number: int) -> VoterFile:
        db = sqlite3.connect(":memory:", isolation_level=None)
        self._connections.append(db)
        db.executescript(voter_file.KIND.schema)
        db.execute("INSERT INTO voter VALUES (?, 0, 0, '{}')", (f"{name}{number}",))
        return VoterFile(SqliteFile(Path(name), voter_file.KIND, db))

    def _start(self, name: str) -> None:
        former = self._files[name]
        self._files[name] = VoterFile(
            SqliteFile(former.path, voter_file.KIND, former._db)
        )  # what it knows is read again
        voter = self._running[name] = MemoryVoter(name, self._files[name], self._ask)
        self._meetings[name] = self.loop.create_task(voter.meet(), context=self.loop.wire)

    def _stop(self, name: str) -> None:
        del self._running[name]
        self._meetings.pop(name).cancel()

    async def _ask(self, voter: str, handler: str, *arguments: Any) -> Any:
        """Let one voter ask another."""
        return await asyncio.wait_for(self._channel.send(partial(self._serve, voter, handler, *arguments)), 0.3)

    async def _serve(self, voter: str, handler: str, *arguments: Any) -> Any:
        if voter not in self._running:
            raise NodeDown(f"voter {voter} is down")
        return await getattr(self._running[voter], handler)(*arguments)

    # -- for nodes

    def registers(self, node: str, channel: Channel, _dead: set[str], order: Sequence[str] = NAMES) -> Registers:
        async def vote(voter: str, kind: str, key: str, ballot: Ballot, seen: Versioned) -> Vote:
            packed = await channel.send(partial(self._serve, voter, "vote", kind, key, list(ballot), *seen))
            return Vote(*parse_vote(packed))

        async def keys(voter: str, prefix: str, most: int) -> list[str]:
            return cast("list[str]", await channel.send(partial(self._serve, voter, "keys", prefix, most)))

        return VoterRegisters(node, order, vote, keys)

    # -- faults

    async def trouble(self, world: World) -> None:
        """Let one voter crash and come back, now and then without its disk.

        Busy registers are written again at once, which hides a loss. So two proposers use a quiet one before and after, through
        majorities that share only this voter.
        """
        name, *others = self.chance.sample(NAMES, 3)
        key = f"quiet/{world.tick()}"
        first = Versioned(self.chance.choice([0, 9]), None)  # a change of a wrong version leaves only a promise
        known: dict[RecordingRegisters, Versioned] = {}
        channel = Channel(self.loop, self.chance)
        channel.is_faulty = False
        for order in ([name, *others], [name, *others[::-1]]):
            registers = self.registers("p", channel, set(), order)
            known[RecordingRegisters(registers, f"p{world.tick()}", world.tick, world.note_access)] = first

        async def change(proposer: RecordingRegisters) -> None:
            with suppress(ClusterError, TimeoutError):
                async with asyncio.timeout(0.2):
                    _, known[proposer] = await proposer.change(key, known[proposer], b"%d" % world.tick(), durable=True)

        for proposer in [*known][: self.chance.choice([1, 2, 2])]:
            await change(proposer)
        await self._restart(name, world)
        for proposer in self.chance.sample([*known], 2):
            await change(proposer)
            await proposer.aclose()

    async def _restart(self, name: str, world: World) -> None:
        self._stop(name)
        await asyncio.sleep(self.chance.uniform(0, DOWN))
        has_lost = self.chance.random() < 0.5 and all(file.epoch for file in self._files.values())
        world.faults["lost disk" if has_lost else "restart"] += 1
        if has_lost:
            self._files[name] = self._new_file(name, world.faults["lost disk"])
        self._start(name)
        while has_lost:
            await asyncio.sleep(self.chance.uniform(0, LEASE))
            try:
                await self._running[name].admit()
            except ClusterError, OSError, TimeoutError:
                continue
            return

    async def aclose(self) -> None:
        for name in list(self._running):
            self._stop(name)
        for db in self._connections:
            db.close()


logging.getLogger("clusterkit.locks").addFilter(lambda record: "has lost its file" not in record.getMessage())
