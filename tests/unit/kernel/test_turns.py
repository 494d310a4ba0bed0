"""A call inherits the deadline and the chain of waiting callers from the enclosing block or turn."""

import asyncio
import math
from typing import Any

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.calls import Call
from clusterkit.core.kernel.mailbox import Inbox, Mailbox
from clusterkit.core.kernel.request import CALL, CAST, Request
from clusterkit.core.kernel.turns import AMBIENT, current_turn, cycle_text, deadline, inherited
from clusterkit.core.transport.link import Link
from clusterkit.errors import ConfigError, UsageError

HERE = NodeId("a", "127.0.0.1", 7022, 1)


class Turn:
    """An actor in a turn."""

    def __init__(self, name: str = "a/1:2/srv") -> None:
        self.turn: str | None = name
        self.current: Request | None = None

    def is_held_by(self, request: Request) -> bool:
        return request is self.current

    def give_up(self, link: Link | None, number: int, call: Call | None) -> None: ...

    def exited(self, address: Address, reason: str) -> None: ...

    def begin(self, *, ends_in: float | None = None, chain: tuple[str, ...] | None = None) -> Request:
        at = None if ends_in is None else now() + ends_in
        kind = CAST if ends_in is None else CALL
        request = self.current = Request(kind, "work", (), {}, HERE, at, chain)
        request.holder = self
        AMBIENT.set(request)
        return request


def now() -> float:
    return asyncio.get_running_loop().time()


def left(timeout: float = 100.0) -> float:
    """Seconds that a call made now would have."""
    return inherited(now() + timeout)[0] - now()


def chain() -> tuple[str, ...] | None:
    return inherited(now() + 1)[1]


@pytest.mark.simulation
async def test_call_outside_any_turn_has_its_own_timeout_and_no_chain() -> None:
    assert left() == pytest.approx(100, abs=1)
    assert chain() is None
    assert current_turn() is None


@pytest.mark.simulation
async def test_the_earliest_deadline_counts() -> None:
    with deadline(50):
        assert left() == pytest.approx(50, abs=1)
        assert left(7) == pytest.approx(7, abs=1)
        async with deadline(9):
            assert left() == pytest.approx(9, abs=1)
            with deadline(20):
                assert left() == pytest.approx(9, abs=1), "an outer one stays in force"
        assert left() == pytest.approx(50, abs=1)
    assert left() == pytest.approx(100, abs=1)


@pytest.mark.simulation
async def test_deadline_is_restored_when_its_block_raises() -> None:
    with pytest.raises(ValueError, match="x"):
        async with deadline(1):
            raise ValueError("x")
    assert left() == pytest.approx(100, abs=1)


@pytest.mark.simulation
async def test_zero_and_infinite_deadlines_are_accepted() -> None:
    with deadline(0):
        assert left() <= 0
    with deadline(math.inf):
        assert left() == pytest.approx(100, abs=1)


@pytest.mark.parametrize("bad", [-0.1, math.nan, True, "1", None])
def test_invalid_deadline_duration_is_rejected(bad: Any) -> None:
    with pytest.raises(ConfigError, match="deadline"):
        deadline(bad)


@pytest.mark.simulation
async def test_deadline_cannot_be_entered_twice() -> None:
    once = deadline(1)
    with once:
        pass
    with pytest.raises(UsageError), once:
        pass


@pytest.mark.simulation
async def test_call_in_a_turn_inherits_the_deadline_and_extends_the_chain() -> None:
    turn = Turn()
    turn.begin(ends_in=5, chain=("b/3:1/front",))
    assert left() == pytest.approx(5, abs=1)
    assert chain() == ("b/3:1/front", "a/1:2/srv")
    with deadline(2):
        assert left() == pytest.approx(2, abs=1)
        assert chain() == ("b/3:1/front", "a/1:2/srv")
        assert current_turn() is turn.current


@pytest.mark.simulation
async def test_call_in_a_cast_handler_starts_a_new_chain() -> None:
    Turn().begin()
    assert left() == pytest.approx(100, abs=1)
    assert chain() == ("a/1:2/srv",)


@pytest.mark.simulation
async def test_concurrent_handler_passes_on_its_deadline_without_joining_the_chain() -> None:
    turn = Turn()
    turn.begin(ends_in=5, chain=("b/3:1/front",))
    turn.current = None
    assert left() == pytest.approx(5, abs=1)
    assert chain() == ("b/3:1/front",)


@pytest.mark.simulation
async def test_finished_turn_passes_on_no_deadline_or_chain() -> None:
    request = Turn().begin(ends_in=5, chain=("b/3:1/front",))
    request.holder = None
    assert left() == pytest.approx(100, abs=1)
    assert chain() is None


@pytest.mark.simulation
async def test_task_inherits_a_deadline_only_while_the_block_is_active() -> None:
    started, go_on = asyncio.Event(), asyncio.Event()

    async def work() -> tuple[float, float]:
        before = left()
        started.set()
        await go_on.wait()
        return before, left()

    with deadline(5):
        task = asyncio.get_running_loop().create_task(work())
        await started.wait()
    go_on.set()
    before, after = await task
    assert before == pytest.approx(5, abs=1)
    assert after == pytest.approx(100, abs=1)


@pytest.mark.simulation
async def test_a_chain_names_the_last_64_turns() -> None:
    Turn("last").begin(chain=tuple(map(str, range(64))))
    assert chain() == (*map(str, range(1, 64)), "last")


@pytest.mark.simulation
async def test_cycle_text_lists_the_whole_call_cycle() -> None:
    inbox = Inbox(3, "srv", Mailbox(), lambda letter, why: None)
    text = cycle_text(inbox, ("a/3:7/srv", "b/1:1/back"))
    assert text == "deadlock: srv is waiting for this call: a/3:7/srv -> b/1:1/back -> srv"
