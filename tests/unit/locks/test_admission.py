"""A voter that has lost its disk does not vote until it has recovered its promises from the others."""

import asyncio
import sqlite3
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from clusterkit.core.disk.sqlite import SqliteFile
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.errors import ClusterError, NodeDown
from clusterkit.services.locks import voter_file
from clusterkit.services.locks.voter import Voter
from clusterkit.services.locks.voter_file import VoterFile


class Cluster:
    """Voters in one process. They transfer their state in the order of ``names``."""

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
        weakref.finalize(self, db.close)
        db.executescript(voter_file.KIND.schema)
        db.execute("INSERT INTO voter VALUES (?, 0, 0, '{}')", (file_id,))
        self.voters[name] = Voter(name, self.names, StateDirectory(None), self.ask)
        self.voters[name]._file = VoterFile(SqliteFile(Path(name), voter_file.KIND, db))

    async def ask(self, voter: str, handler: str, *arguments: Any) -> Any:
        if voter in self.down or (handler == "introduce" and voter in self.silent):
            raise NodeDown(f"{voter} is down")
        return await getattr(self.voters[voter], handler)(*arguments)

    async def vote(
        self, names: Iterable[str], kind: str, ballot: list[Any], version: int = 0, value: Any = None
    ) -> int:
        """Ask some voters, and return how many agree."""
        return sum([(await self.voters[name].vote(kind, "lock/k", ballot, version, value))[0] for name in names])


async def test_readmitted_voter_joins_no_epoch_in_which_it_has_already_promised() -> None:
    five = Cluster("cabxy")
    await asyncio.gather(*(voter.meet() for voter in five.voters.values()))
    five.start("y", "y1")  # it lost its disk; c is down and misses an epoch
    five.down = "c"
    assert await five.voters["y"].admit()
    five.down = ""
    assert await five.vote("xcy", "promise", [2, 5, "p"]) == 3
    assert await five.vote("xab", "promise", [2, 9, "q"]) == 3
    five.start("x", "x1")
    five.silent = "aby"  # only c answers
    with pytest.raises(ClusterError):
        await five.voters["x"].admit()
    five.silent = ""
    assert await five.voters["x"].admit()
    first = await five.vote("xcy", "accept", [2, 5, "p"], 1, b"p holds it")
    second = await five.vote("xab", "accept", [2, 9, "q"], 1, b"q holds it")
    assert min(first, second) < 3, "two changes of one version are made"


@pytest.mark.simulation
async def test_lost_voter_file_is_not_mistaken_for_a_first_start() -> None:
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


async def restart(cluster: Cluster, names: str) -> None:
    """Start the voters of another list, each with the file that it had."""
    cluster.names = names
    for name in names:
        if (former := cluster.voters.get(name)) is None:
            cluster.start(name, f"{name}0")
        else:
            cluster.voters[name] = Voter(name, names, StateDirectory(None), cluster.ask)
            cluster.voters[name]._file = former._file
    for name in names:
        await cluster.voters[name].meet()


@pytest.mark.simulation
async def test_five_voters_cannot_be_reconfigured_as_three() -> None:
    cluster = Cluster("abcde")
    await restart(cluster, "abcde")
    assert await cluster.vote("cde", "accept", [1, 1, "p"], 7, b"held") == 3
    await restart(cluster, "abc")
    with pytest.raises(ClusterError, match="the voters were a, b, c, d, e"):
        await cluster.vote("ab", "peek", [0, 0, ""])  # they know nothing of version 7
    with pytest.raises(ClusterError):
        await cluster.voters["a"].admit()
    await restart(cluster, "abcde")
    assert await cluster.vote("abc", "peek", [0, 0, ""]) == 3
    for each in cluster.voters.values():
        await each.terminate(None)


@pytest.mark.simulation
async def test_replaced_voter_must_be_readmitted_before_voting() -> None:
    cluster = Cluster("abc")
    await restart(cluster, "abc")
    await restart(cluster, "abd")
    assert await cluster.voters["d"].admit()
    assert await cluster.vote("ad", "accept", [2, 1, "p"], 7, b"held") == 2
    await restart(cluster, "abc")
    with pytest.raises(ClusterError, match="--admit c"):
        await cluster.vote("c", "peek", [0, 0, ""])
    assert await cluster.voters["c"].admit()
    assert (await cluster.voters["c"].vote("peek", "lock/k", [0, 0, ""], 0, None))[-1] == (7, b"held")
    for each in cluster.voters.values():
        await each.terminate(None)


async def test_a_sweep_needs_every_voter_and_spares_a_register_that_is_in_use() -> None:
    three = Cluster("abc")
    await asyncio.gather(*(voter.meet() for voter in three.voters.values()))
    a, files = three.voters["a"], [voter._file for voter in three.voters.values()]
    await three.vote("ab", "accept", [1, 1, "p"], 1, None)
    await three.vote("bc", "accept", [1, 2, "q"], 2, b"q holds it")
    await a._sweeper.sweep(files[0].free(9))
    assert [file.keys("", 9) for file in files] == [["lock/k"]] * 3
    await three.vote("ab", "accept", [1, 1_000_000, "q"], 3, None)
    three.down = "c"
    with pytest.raises(NodeDown):
        await a._sweeper.sweep(files[0].free(9))
    assert "lock/k" in files[0].free(9)
    three.down = ""
    await a._sweeper.sweep(files[0].free(9))
    assert not any(file.free(9) or file.keys("", 9) for file in files)
