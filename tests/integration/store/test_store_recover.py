"""What an operator sees and does when members will not return: `clusterkit store status` and `recover`, and `ring.remove`."""

import pytest

from tests.integration.store.store_app import MISSING
from tests.integration.support.store_members import member_processes
from tests.integration.support.terminals import Terminals
from tests.support.nodes import COOKIE

pytestmark = pytest.mark.slow

VALUES = {f"key {number}": number for number in range(10)}
METRIC = "clusterkit_store_forced_partitions_total"


@pytest.fixture
async def members(tmp_path):
    """Member a has the values on its disk, and b and c were killed."""
    async with member_processes(tmp_path) as members:
        for name in "abc":
            await members.start(name, zone=f"rack-{name}", call_timeout=30.0)
        await members.replicated()
        await members.ask("a", "put", "numbers", VALUES)
        await members.until(lambda status: status["can_stop"] and status["survives_machine_loss"], "a", "status")
        await members.stop("b", "c", how="kill")
        await members.until(lambda status: status["waiting_for"] and status["alive"] == ["a"], "a", "status")
        yield members


async def check_loss_is_loud(members):
    await members.until(lambda found: found == VALUES, "a", "items", "numbers")
    assert await members.ask("a", "get", "numbers", ["new"]) == {"new": MISSING}
    assert members.events()
    assert all("StoreDataLoss" in event and "'b', 'c'" in event for event in members.events())
    assert "acknowledged writes may be lost" in members.processes["a"].log.read_text()
    status = await members.ask("a", "status")
    assert await members.ask("a", "metric", METRIC) == sum(partitions for _, partitions, _ in status["losses"]) > 0
    shown = await members.command("a", "-o", "table", "status")
    assert shown.code == 1
    assert "acknowledged writes may be lost" in shown.text


async def test_recover_shows_its_plan_and_changes_nothing_without_consent(members):
    status = await members.command("a", "store", "status")
    assert (status.code, sorted(status.data["waiting_for"])) == (1, ["b", "c"])
    plan = await members.command("a", "store", "recover")
    assert (plan.code, plan.data["members"], plan.data["recovered"]) == (1, ["b", "c"], False)
    assert plan.data["partitions"]
    assert (await members.command("a", "store", "recover", "--yes", "--acknowledge")).code == 2
    await members.start("b")
    await members.until(lambda found: found == VALUES, "a", "items", "numbers")
    plan = await members.command("a", "store", "recover", "--yes")
    assert (plan.code, plan.data["members"], plan.data["recovered"]) == (0, [], False)
    assert members.events() == []


async def test_recover_is_loud_until_it_is_acknowledged_and_returning_members_are_merged(members):
    assert (await members.command("a", "store", "recover", "--yes")).data["recovered"]
    await check_loss_is_loud(members)
    await members.ask("a", "put", "numbers", {"key 0": "later"})
    await members.start("b", "c")
    await members.replicated()
    assert await members.ask("b", "items", "numbers") == VALUES | {"key 0": "later"}
    await members.until(lambda status: status["losses"], "c", "status")
    assert (await members.command("c", "store", "recover", "--acknowledge")).code == 0
    for name in "abc":
        await members.until(lambda status: not status["losses"], name, "status")


async def test_a_terminal_asks_before_members_are_given_up(members, tmp_path):
    terminals = Terminals(tmp_path)
    try:
        for answer, code in (("n", 1), ("y", 0)):
            assert members.events() == []
            terminal = terminals(*members.command_line("a", "store", "recover"), cookie=COOKIE)
            await terminal.sees("members to give up: b, c", "[y/N]")
            terminal.answers(answer)
            assert await terminal.ends() == code
    finally:
        terminals.end()
    assert await members.ask("a", "items", "numbers") == VALUES


async def test_removing_members_gives_their_replicas_up(members):
    await members.ask("a", "remove", ["b", "c"])
    await check_loss_is_loud(members)
