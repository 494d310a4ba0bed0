"""Saved state keeps the classes and factories that a message would be refused for."""

from collections import defaultdict
from dataclasses import dataclass

import pytest

from clusterkit import GenServer, UnsupportedPayload, call, message
from clusterkit.testing import SimCluster
from tests.unit.values.test_ambiguous_types import Deposit, Failure, Success, Withdrawal

pytestmark = pytest.mark.simulation(seed=1)


@message
@dataclass
class Outcome:
    code: Success | Failure


class Ledger(GenServer):
    changes: list[Deposit | Withdrawal]
    span: list[int] | tuple[int, ...] = ()
    outcome: Outcome | None = None

    def __init__(self) -> None:
        self.changes = []
        self.credit = defaultdict(lambda: 100)

    credit: defaultdict[str, int]

    @call
    async def fill(self) -> None:
        self.changes += [Deposit(1), Withdrawal(2)]
        self.span, self.outcome = (1, 2), Outcome(Failure.DECLINED)
        self.credit["ada"] -= 1

    @call
    async def show(self) -> str:
        return repr((self.changes, self.span, self.outcome, self.credit["bob"]))

    @call
    async def last(self) -> Deposit | Withdrawal:
        return self.changes[-1]


async def test_state_is_restored_with_its_classes_although_a_reply_is_refused():
    async with SimCluster(1) as sim:
        node = sim["a"]
        ledger = node.actors(Ledger)["ada"]
        await ledger.fill()
        await node.stop(next(actor.name for actor in node.inspect() if actor.kind == "Ledger"))

        assert await ledger.show() == repr(([Deposit(1), Withdrawal(2)], (1, 2), Outcome(Failure.DECLINED), 100))
        with pytest.raises(UnsupportedPayload, match="Withdrawal"):
            await ledger.last()
