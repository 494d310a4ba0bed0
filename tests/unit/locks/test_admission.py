"""Voters that have lost their disks: none votes before it has back what it promised."""

import asyncio
import sqlite3
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from clusterkit.errors import ClusterError, NodeDown
from clusterkit.gossip.state_directory import StateDirectory
from clusterkit.locks import voter_file
from clusterkit.locks.voter import Voter
from clusterkit.locks.voter_file import VoterFile


class Cluster:
    """Voters in one process, which hand over in the order of their names here."""

    def __init__(self, names: str) -> None:
        self.names = names
        self.voters: dict[str, Voter] = {}
        self.down = ""  # they do not answer
        self.silent = ""  # they do not answer `introduce`
        for name in names:
            self.start(name, f"{name}0")

    def start(self, name: str, file_id: str) -> None:
        """Start a voter with an empty file."""
        db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        db.executescript(voter_file.KIND.schema)
        db.execute("INSERT INTO voter VALUES (?, 0, 0, '{}')", (file_id,))
        self.voters[name] = Voter(name, self.names, StateDirectory(None), self.ask)
        self.voters[name]._file = VoterFile(Path(name), db)

    async def ask(self, voter: str, handler: str, *arguments: Any) -> Any:
        if voter in self.down or (handler == "introduce" and voter in self.silent):
            raise NodeDown(f"{voter} is down")
        return await getattr(self.voters[voter], handler)(*arguments)

    async def vote(
        self, names: Iterable[str], kind: str, ballot: list[Any], version: int = 0, value: Any = None
    ) -> int:
        """Ask some voters, and return how many agree."""
        return sum([(await self.voters[name].vote(kind, "lock/k", ballot, version, value))[0] for name in names])


async def test_a_voter_that_is_let_in_joins_no_epoch_in_which_it_has_promised_something() -> None:
    five = Cluster("cabxy")
    await asyncio.gather(*(voter.meet() for voter in five.voters.values()))
    five.start("y", "y1")  # without its disk, and let in while c is away: c is an epoch behind
    five.down = "c"
    assert await five.voters["y"].admit()
    five.down = ""
    assert await five.vote("xcy", "promise", [2, 5, "p"]) == 3
    assert await five.vote("xab", "promise", [2, 9, "q"]) == 3
    five.start("x", "x1")
    five.silent = "aby"  # only c is heard
    with pytest.raises(ClusterError):
        await five.voters["x"].admit()
    five.silent = ""
    assert await five.voters["x"].admit()
    first = await five.vote("xcy", "accept", [2, 5, "p"], 1, b"p holds it")
    second = await five.vote("xab", "accept", [2, 9, "q"], 1, b"q holds it")
    assert min(first, second) < 3, "two changes of one version are made"


async def test_a_lost_file_is_not_taken_for_a_first_one() -> None:
    three = Cluster("abc")
    a, b, c = three.voters.values()
    goes_on, ask = asyncio.Event(), three.ask

    async def stopped(voter: str, handler: str, *arguments: Any) -> Any:
        if voter == "c":
            await goes_on.wait()  # b is stopped after a has answered, and before it asks c
        return await ask(voter, handler, *arguments)

    b._ask = stopped
    meeting = asyncio.create_task(b.meet())
    await asyncio.sleep(0)
    await asyncio.gather(a.meet(), c.meet())
    for kind in ("promise", "accept"):
        assert await three.vote("ac", kind, [1, 5, "p"], 1, b"p holds it") == 2
    three.down = "a"
    three.start("c", "c1")
    c = three.voters["c"]
    alone = asyncio.create_task(c.meet())
    await asyncio.sleep(0.05)
    goes_on.set()
    await meeting
    await asyncio.sleep(0.5)
    alone.cancel()
    assert not c._votes, "b and the new file would be a majority that does not know who holds the lock"
    three.down = ""
    await c.meet()
    assert not c._votes
    assert await c.admit()
    assert (await c.vote("peek", "lock/k", [0, 0, ""], 0, None))[-1][1] == b"p holds it"
