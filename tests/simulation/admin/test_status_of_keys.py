"""What `clusterkit status` and `clusterkit actors CLASS` say about keys that crash, hang and lose messages."""

import asyncio

import pytest

from clusterkit import GenServer, call, cast
from clusterkit.cli.commands.actors import show_class
from clusterkit.core.kernel.address import Address
from clusterkit.node.admin.keyed import describe_class
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.rows import MAX_KINDS, Crashes, DeadLetters
from clusterkit.node.admin.status.warning_rows import StuckHandlers
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class Order(GenServer):
    async def init(self) -> None:
        if self.key == "never starts":
            await asyncio.sleep(100)

    @cast
    async def fail(self, number: int) -> None:
        raise ValueError(f"item {number} is unknown")

    @cast
    async def hang(self) -> None:
        await asyncio.sleep(100)

    @call
    async def look(self) -> None: ...


class Clerk(GenServer):
    @cast
    async def fail(self) -> None:
        raise ValueError("no")


@pytest.fixture
async def node():
    async with SimCluster(1) as sim:
        yield sim["a"]


async def crash(order, times):
    for number in range(times):
        await order.fail(number)
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("idle", [0, 1_000])
async def test_a_key_that_has_recovered_is_reported_as_harmless(node, idle):
    row, order = Crashes(node), node.actors(Order)["ada"]
    await crash(order, 3)
    given_up, restarted = row.problems(0, Thresholds())
    assert (given_up.what, given_up.harmless) == ("Order['ada'] (Order) crashed", False)
    assert (restarted.count, restarted.why, restarted.harmless) == (2, "ValueError: item 1 is unknown", True)
    await asyncio.sleep(2)
    await order.look()
    await asyncio.sleep(idle)
    assert all(problem.harmless for problem in row.problems(0, Thresholds()))


async def test_only_a_named_actor_stays_a_fault_however_many_keys_crash(node):
    row = Crashes(node)
    await (await node.start(Clerk(), name="clerk")).cast(Clerk.fail)
    await asyncio.gather(*(crash(node.actors(Order)[f"user{number}"], 3) for number in range(MAX_KINDS + 1)))
    assert [(problem.what, problem.harmless) for problem in row.problems(now(), Thresholds())] == [
        ("clerk (Clerk) crashed", False)
    ]


async def test_the_dead_letters_of_a_key_share_a_line_for_each_reason(node):
    row = DeadLetters(node)
    await crash(node.actors(Order)["ada"], 40)
    given_up, crashed = row.problems(0, Thresholds())
    assert given_up.what == crashed.what == "message to Order['ada'].fail"
    assert given_up.count + crashed.count == 40


async def test_status_lists_the_lost_messages_of_the_program_and_not_those_of_the_library():
    async with SimCluster(2) as sim:
        row, kernel = DeadLetters(sim["a"]), sim["a"].kernel
        sim.partition("a", "b")
        for name in ("clerk", "clusterkit.database"):
            await kernel.cast(Address(sim["b"].id, name), "wake", (1,), {}, 1.0)
        sim.crash("b")
        sim.heal()
        await sim.restart("b")
        await asyncio.sleep(5)
        assert kernel.dead_letters["session_ended"] == 2
        assert [problem.what for problem in row.problems(0, Thresholds())] == ["message to clerk.wake on b"]


async def test_stuck_keys_are_shown_before_busy_ones(node):
    row, orders = StuckHandlers(node), node.actors(Order)
    for _ in range(3):
        await orders["stuck"].hang()
    await orders["never starts"].hang()
    for _ in range(70):
        await asyncio.gather(*(orders[f"user{number}"].look() for number in range(5)), asyncio.sleep(0.1))
    lines = show_class((await describe_class(node, "Order", 3))["members"]).splitlines()
    assert {line.partition("stuck in ")[2].partition(" ")[0] for line in lines[1:4]} == {"hang", "init", ""}
    first, _ = row.problems(now(), Thresholds())
    assert first.what == "Order['stuck'] (Order) is stuck in hang"
    assert "2 waiting" in first.why
