"""A store refuses tokens below the highest that it has seen."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from clusterkit import LocalStore, LockLost, StaleToken
from clusterkit.errors import ConfigError
from clusterkit.services.store.protocol.entries import NO_CLOCK, StoreEntry, Term
from clusterkit.services.store.protocol.fencing import MARK, check_fence, count_keys, raise_mark
from clusterkit.services.store.protocol.merging import meet
from clusterkit.services.store.protocol.operations import OK, STALE, KeyOperation, Outcome, decide
from clusterkit.services.store.protocol.replica import Replica
from tests.unit.store.copies import REIGN

KEY = f"{MARK}report"
OLD, NEW = ("report", 9), ("report", 10)


def do(replica: Replica, kind: str, token: int, request: bytes = b"") -> Outcome:
    if raised := raise_mark(replica, KEY, token, REIGN, replica.last.stamp + 1):
        replica.apply(raised)
    operation = KeyOperation(kind, 3, "ada", b"x", request=request, fence=(KEY, token))
    outcome, change = decide(replica, operation, REIGN, replica.last.stamp + 1, 0.0)
    if change:
        replica.apply(change)
    return outcome


def test_a_leader_refuses_an_older_token_unless_its_write_has_happened() -> None:
    replica = Replica()
    written = do(replica, "put", 9, b"first")
    assert do(replica, "fence", 10)[0] == OK
    last = replica.last
    assert {do(replica, kind, 9) for kind in ("put", "delete", "fence")} == {(STALE, None, "10", None, None)}
    assert do(replica, "put", 9, b"first") == written
    assert (replica.last, count_keys(replica)) == (last, 1)


def test_of_two_branches_the_higher_token_stays_and_not_the_later_one() -> None:
    higher, later = {KEY: StoreEntry(b"10", REIGN, 1)}, {KEY: StoreEntry(b"9", Term(1, "b/1", "b"), 2)}
    for other in (later, {}):
        assert meet(higher, NO_CLOCK, other, NO_CLOCK) == {}
        assert meet(other, NO_CLOCK, higher, NO_CLOCK) == higher


@pytest.mark.parametrize(
    "fence", [7, "ab", (), ("", 1), ("a\0", 1), ("\ud800", 1), ("a" * 257, 1), ("a", 0), ("a", True), ("a", 2**63)]
)
def test_an_invalid_fence_is_an_error(fence: Any) -> None:
    with pytest.raises(ConfigError, match="must be a Lock"):
        check_fence(fence)


def test_check_fence_raises_for_a_lost_lock() -> None:
    class Held:
        name, token, is_lost = "report", 9, False

        def check(self) -> None:
            if self.is_lost:
                raise LockLost("lost")

    lock = Held()
    assert check_fence(lock) == OLD
    lock.is_lost = True
    with pytest.raises(LockLost):
        check_fence(lock)


@pytest.mark.simulation
async def test_a_local_store_remembers_a_token_after_expiry_and_restart(tmp_path: Path) -> None:
    async with LocalStore(tmp_path / "store") as store:
        writes = store.put("ada", 1, ttl=1, fence=NEW), store.put("bob", 1, fence=OLD)  # in one batch
        assert [type(each) for each in await asyncio.gather(*writes, return_exceptions=True)] == [str, StaleToken]
        await asyncio.sleep(2)
        with pytest.raises(StaleToken):
            await store.put("ada", 2, fence=OLD)
        await store.delete("missing", fence=("other", 2))
    async with LocalStore(tmp_path / "store") as store:
        for write in (
            store.put("ada", 2, fence=OLD),
            store.update("ada", str, fence=OLD),
            store.delete("ada", fence=OLD),
        ):
            with pytest.raises(StaleToken, match="token 9 of lock 'report' is stale: this store has seen token 10"):
                await write
        with pytest.raises(StaleToken):
            await store.put("ada", 2, fence=("other", 1))
        assert [each async for each in store.items()] == []
        await store.put("ada", 3, fence=NEW)
