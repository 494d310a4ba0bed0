"""Which changes a leader reports to watchers."""

import asyncio
from typing import Any

import pytest

from clusterkit.runtime import Tasks, now
from clusterkit.store.protocol.entries import Term
from clusterkit.store.protocol.operations import OK, SILENT, KeyOperation
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.journal import Journal
from clusterkit.store.replication.leadership import Leadership
from clusterkit.store.replication.led import Led


class Placement:
    """Members that cannot be reached."""

    def is_gone(self, _: str) -> bool:
        return False

    is_reachable = is_gone


@pytest.mark.simulation
async def test_a_change_that_no_majority_has_is_not_reported_when_the_leader_is_outvoted() -> None:
    tasks = Tasks("test")
    settled: list[Led] = []

    async def ask(*_: Any) -> None:
        raise AssertionError("nobody can be asked")

    leadership = Leadership("a/1", Journal(None, tasks), Placement(), tasks, ask, 1 << 20)  # type: ignore[arg-type]
    leadership.on_settled = settled.append
    for part, sets in ((768, (("a/1", "b/1", "c/1"),)), (769, (("a/1",),))):
        replica = Replica()
        replica.sets = sets
        leadership.lead(part, replica, Term(1, "a/1", "1.a/1"), {})
    led = leadership.led[769]
    writing = asyncio.ensure_future(
        leadership.work([KeyOperation("put", part, "x\0ada", b"x", request=b"1") for part in (768, 769)], now() + 5.0)
    )
    await asyncio.sleep(0)
    assert settled == []
    leadership.stop(768)
    assert [code for code, *_ in await writing] == [SILENT, OK]
    assert settled == [led]
    await tasks.aclose()
