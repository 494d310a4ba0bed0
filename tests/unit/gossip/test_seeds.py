"""Seeds are dialled until one accepts the node: which are retried, which are dropped, and how failures are shown."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from itertools import count

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.discovery import Seeds
from clusterkit.core.gossip.seeds import SeedDialer
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import AuthFailed, ConfigError, JoinTimeout, NameConflict, WrongNode, WrongRing
from tests.conftest import eventually
from tests.unit.gossip.kernels import Floors

pytestmark = pytest.mark.simulation


class Seeking:
    """A seed dialer that records the later incarnations that seeds report."""

    def __init__(self, kernel: Kernel) -> None:
        self.known: list[int] = []
        self.members: list[NodeId] = []
        self.dialer = SeedDialer(kernel, self._outbid)

    async def _outbid(self, known: int) -> None:
        self.known.append(known)

    def add(self, seeds: Seeds) -> SeedDialer:
        self.dialer.add(seeds, lambda: self.members)
        return self.dialer


@contextlib.asynccontextmanager
async def seeking(floors: Floors, **how: object) -> AsyncIterator[Seeking]:
    each = Seeking(await floors.kernel("me", **how))  # type: ignore[arg-type]
    try:
        yield each
    finally:
        await each.dialer.aclose()


async def test_a_seed_that_listens_is_linked() -> None:
    async with Floors() as floors, seeking(floors) as me:
        b = await floors.node("b")
        dialer = me.add([floors.address("b")])
        await eventually(lambda: dialer._kernel.links.get("b") is not None)
        assert dialer.searching
        assert (dialer.failures, dialer.refusal, dialer.tried) == ({}, None, "no answer")
        dialer.note_accepted()
        await eventually(lambda: not dialer.searching)
        assert b.ring.id == "test"


async def test_unreachable_seed_or_seed_without_a_ring_is_retried_indefinitely() -> None:
    async with Floors() as floors, seeking(floors) as me:
        await floors.node("b", ring=None)
        dialer = me.add([floors.address("b"), floors.address("nobody")])
        await asyncio.sleep(60)
        assert dialer.searching
        assert dialer.refusal is None
        assert len(dialer.failures) == 2
        assert "not in a ring yet" in dialer.tried
        await floors.node("nobody")
        await eventually(lambda: dialer._kernel.links.get("nobody") is not None, timeout=20)


@pytest.mark.parametrize(("ring", "name", "refusal"), [("other", "b", WrongRing), ("test", "c", WrongNode)])
async def test_seed_that_refuses_permanently_is_dropped(ring: str, name: str, refusal: type[Exception]) -> None:
    async with Floors() as floors, seeking(floors) as me:
        await floors.node("b", ring=ring)
        dialer = me.add([f"{name}@{floors.address('b').rpartition('@')[2]}"])
        await eventually(lambda: not dialer.searching)
        assert isinstance(dialer.refusal, refusal)
        assert dialer.fatal is None


async def test_seed_is_dropped_after_three_cookie_mismatches() -> None:
    async with Floors() as floors, seeking(floors, cookie="another cookie, not theirs") as me:
        await floors.node("b")
        dialer = me.add([floors.address("b")])
        await eventually(lambda: not dialer.searching, timeout=30)
        assert type(dialer.refusal) is AuthFailed
        assert dialer._kernel.links.counters["cookie_mismatch"] == 3


async def test_name_conflict_ends_the_search() -> None:
    async with Floors() as floors, seeking(floors, incarnation=(1 << 64) - 1) as me:
        await floors.node("me", host="elsewhere")
        dialer = me.add([floors.address("nobody"), floors.address("elsewhere")])
        await eventually(lambda: not dialer.searching, timeout=30)
        assert isinstance(dialer.fatal, NameConflict)
        assert dialer.refusal is dialer.fatal


async def test_later_incarnation_known_to_a_seed_is_passed_to_the_outbid_callback() -> None:
    async with Floors() as floors, seeking(floors) as me:
        b = await floors.kernel("b")
        b.links.learn_incarnation("me", 99)
        dialer = me.add([floors.address("b")])
        await eventually(lambda: me.known)
        assert set(me.known) == {99}
        assert dialer.searching


async def test_own_address_is_skipped_as_a_seed() -> None:
    async with Floors() as floors, seeking(floors) as me:
        dialer = me.add([floors.address("me"), f"me@{floors.address('me')}"])
        await eventually(lambda: not dialer.searching)
        assert dialer.refusal is None


async def test_own_address_with_another_name_is_a_wrong_node_error() -> None:
    async with Floors() as floors, seeking(floors) as me:
        dialer = me.add([f"you@{floors.address('me')}"])
        await eventually(lambda: not dialer.searching)
        assert isinstance(dialer.refusal, WrongNode)


async def test_seeds_callable_is_called_until_it_returns_a_seed() -> None:
    async with Floors() as floors, seeking(floors) as me:
        asked = 0

        def seeds() -> list[str]:
            nonlocal asked
            asked += 1
            return [floors.address("b")] if asked > 2 else []

        await floors.node("b")
        dialer = me.add(seeds)
        await eventually(lambda: dialer._kernel.links.get("b") is not None, timeout=60)
        assert asked > 2
        assert dialer.searching


async def test_join_does_not_spin_while_the_callable_returns_no_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Floors() as floors, seeking(floors) as me:
        dialer, looks = me.add(list), count()
        clear = dialer.news.clear

        def look() -> None:
            assert next(looks) < 20
            clear()

        monkeypatch.setattr(dialer.news, "clear", look)
        with pytest.raises(JoinTimeout):
            await dialer.joined(3.0, alone=False, wait=True)


async def test_failing_seeds_callable_is_reported_and_the_search_continues() -> None:
    async with Floors() as floors, seeking(floors) as me:

        def seeds() -> list[str]:
            raise ConfigError("no list today")

        dialer = me.add(seeds)
        await eventually(lambda: dialer.failures)
        assert "no list today" in dialer.tried
        assert dialer.searching


@pytest.mark.parametrize("is_accepted", [False, True])
async def test_a_callable_that_raises_is_logged_with_its_traceback_once_until_it_recovers(
    caplog: pytest.LogCaptureFixture, is_accepted: bool
) -> None:
    first, repeated, later = RuntimeError("first"), RuntimeError("repeated"), RuntimeError("later")
    errors = [first, repeated, None, later, repeated]

    def seeds() -> list[str]:
        if errors and (error := errors.pop(0)):
            raise error
        return []

    async with Floors() as floors, seeking(floors) as me:
        if is_accepted:
            me.dialer.note_accepted()
        me.add(seeds)
        await eventually(lambda: not errors, timeout=60)
    records = [record for record in caplog.records if "seeds callable" in record.getMessage()]
    assert [(record.levelname, record.exc_info[1]) for record in records] == [("WARNING", first), ("WARNING", later)]
    assert "in seeds\n" in caplog.text


async def test_non_member_seeds_are_still_dialled_after_joining() -> None:
    async with Floors() as floors, seeking(floors) as me:
        b, _ = await floors.node("b"), await floors.node("c")
        me.members.append(b.id)
        me.dialer.note_accepted()
        dialer = me.add([floors.address("b"), floors.address("c"), floors.address("d")])
        await eventually(lambda: dialer._kernel.links.get("c") is not None)
        assert dialer._kernel.links.get("b") is None
        await floors.node("d")
        await eventually(lambda: dialer._kernel.links.get("d") is not None, timeout=40)


async def test_closed_dialer_stops_searching() -> None:
    async with Floors() as floors, seeking(floors) as me:
        dialer = me.add([floors.address("nobody")])
        await eventually(lambda: dialer.failures)
        await dialer.aclose()
        assert dialer.news.is_set()
        assert not dialer.searching
