"""A node that cannot reach its cluster waits for it, and a first start needs no special steps."""

import asyncio
from contextlib import AsyncExitStack
from itertools import cycle, permutations
from unittest.mock import create_autospec

import pytest

from clusterkit import AuthFailed, Config, MemberDown, MemberSuspect, Node, NoQuorum
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.protocol.events import ConnectFailed
from clusterkit.core.transport.links import Links
from clusterkit.testing import Conditions, World, simulate
from tests.support.nodes import COOKIE, eventually


class Machines(AsyncExitStack):
    """Nodes with one machine each. The machine of a node that is not running refuses connections."""

    def __init__(self):
        super().__init__()
        self.world = World(Conditions(latency=0.001, jitter=0))

    def address(self, name):
        return f"{self.world.network(name).host}:7000"

    def seeds(self, names):
        return [self.address(name) for name in names]

    async def open(self, name, *, cookie=COOKIE, environ=None, **settings):
        network, config = self.world.network(name), Config(**settings)
        node = Node(
            f"{name}@{self.address(name)}", cookie=cookie, network=network, config=config, environ=environ or {}
        )
        return await self.enter_async_context(node)

    async def start(self, name, seeds, **settings):
        node = await self.open(name, **settings)
        await node.ring.join("shop", self.seeds(seeds) if isinstance(seeds, str) else seeds, alone=True)
        return node

    async def shop(self):
        nodes = [await self.start(name, "abc") for name in "abc"]
        await nodes[0].store("stock").put("pears", 7)
        await asyncio.sleep(3)
        return nodes


def run(story):
    async def main():
        async with Machines() as machines:
            await story(machines)

    simulate(main, seed=0)


async def assert_waits(node, cause):
    assert not node.ready
    assert cause in node.why_not_ready
    store = node.store("stock")
    for operation in (lambda: store.get("pears", default=None), lambda: store.put("pears", 0), node.store.names):
        with pytest.raises(NoQuorum) as caught:
            await operation()
        assert cause in str(caught.value)
        assert caught.value.executed == "no"


async def assert_has_stock(node):
    await eventually(lambda: node.ready, timeout=20)
    assert await node.store("stock").get("pears") == 7
    assert not (await node.store.status()).losses


@pytest.mark.parametrize("seeds", ["abc", "abcd", "ad", "a"])
def test_a_node_behind_a_firewall_waits_for_its_cluster(seeds):
    async def story(machines):
        await machines.shop()
        machines.world.partition(["d"], ["a", "b", "c"])
        late = await machines.start("d", seeds)
        await assert_waits(late, machines.address("a"))
        assert late.ring.isolation
        machines.world.heal()
        await assert_has_stock(late)
        assert not late.ring.isolation

    run(story)


def test_two_newcomers_do_not_take_each_other_for_the_cluster():
    async def story(machines):
        await machines.shop()
        machines.world.partition(["d", "e"], ["a", "b", "c"])
        await machines.start("d", "abcde")
        late = await machines.start("e", "abcde")
        assert len(late.ring) == 2
        await assert_waits(late, "majority of its seeds")
        machines.world.heal()
        await assert_has_stock(late)

    run(story)


def test_a_node_that_is_no_seed_waits_although_its_seeds_refuse():
    async def story(machines):
        await assert_waits(await machines.start("d", "abc"), "connection refused")

    run(story)


@pytest.mark.parametrize(("answer", "cause"), [([], "no seeds"), (OSError("registry is down"), "registry is down")])
def test_empty_or_failing_discovery_is_asked_again(answer, cause):
    answers = [answer]

    def discover():
        if isinstance(answers[-1], Exception):
            raise answers[-1]
        return answers[-1]

    async def story(machines):
        await machines.shop()
        late = await machines.start("d", discover)
        await assert_waits(late, cause)
        await asyncio.sleep(70)
        answers.append(machines.seeds("abc"))
        await assert_has_stock(late)

    run(story)


def test_a_node_with_a_refused_cookie_keeps_waiting_even_if_the_error_is_caught():
    async def story(machines):
        await machines.shop()
        node = await machines.open("d", cookie="the cookie of last month")
        with pytest.raises(AuthFailed):
            await node.ring.join("shop", machines.seeds("ad"), alone=True)
        await assert_waits(node, "was refused")

    run(story)


def test_a_sole_seed_that_returns_empty_is_found_before_it_creates_a_store():
    async def story(machines):
        seed, *_ = [await machines.start(name, "a") for name in "abc"]
        await seed.store("stock").put("pears", 7)
        await seed.aclose()
        await asyncio.sleep(100)
        again = await machines.start("a", "a")
        assert await again.store("stock").get("pears") == 7

    run(story)


@pytest.mark.parametrize("order", ["".join(order) for order in permutations("abc")])
def test_three_machines_start_in_any_order(order):
    async def story(machines):
        await assert_waits(await machines.start(order[0], "abc"), "each port is published")
        for count, name in enumerate(order[1:], 1):
            node = await machines.start(name, "abc")
            assert await node.store("starts").increment("all") == count
            assert node.ready

    run(story)


def test_a_seed_that_has_lost_its_disk_waits_while_the_other_seeds_are_stopped():
    async def story(machines):
        await assert_waits(await machines.start("a", "abc"), "clusterkit store create")

    run(story)


def test_two_of_five_seeds_start_while_the_others_are_stopped():
    async def story(machines):
        nodes = [await machines.start(name, "abcde") for name in "ab"]
        assert [await node.store("starts").increment("all") for node in nodes] == [1, 2]

    run(story)


def test_two_nodes_that_name_only_each_other_start():
    async def story(machines):
        first = await machines.start("a", "b")
        writing = asyncio.ensure_future(first.store("stock").put("pears", 7))
        await asyncio.sleep(1)
        second = await machines.start("b", "a")
        await writing
        await assert_has_stock(second)

    run(story)


@pytest.mark.parametrize("first", ["a", "b"])
def test_a_node_without_seeds_creates_the_store_even_while_another_node_waits(first):
    async def story(machines):
        other = "b" if first == "a" else "a"
        machines.world.partition(["x", "y"], ["a", "b"])
        node = await machines.start(first, "")
        waiting = await machines.start(other, first + "xy")
        await node.store("stock").put("pears", 7)
        await assert_has_stock(waiting)

    run(story)


def test_a_node_can_create_the_store_after_its_seed_has_left():
    async def story(machines):
        seed, node = await machines.start("a", ""), await machines.start("b", "a")
        await seed.aclose()
        await asyncio.sleep(60)
        assert await node.store("starts").increment("all") == 1

    run(story)


def test_expected_machines_applies_only_to_the_creation_of_the_store():
    async def story(machines):
        nodes = []
        for count, name in enumerate("ab", 1):
            nodes.append(await machines.start(name, "abc", expected_machines=3))
            await assert_waits(nodes[0], f"{count} of the 3")
        nodes.append(await machines.start("c", "abc", expected_machines=3))
        await asyncio.sleep(5)  # the store is created although nobody uses it
        for node in nodes[1:]:
            await node.aclose()
        assert nodes[0].ready
        assert await nodes[0].store("starts").increment("all") == 1

    run(story)


def test_expecting_one_machine_forces_a_first_start(caplog):
    async def story(machines):
        machines.world.partition(["a"], ["b", "c"])
        node = await machines.start("a", "bc", expected_machines=1)
        assert await node.store("starts").increment("all") == 1
        [warning] = [message for message in caplog.messages if "expected_machines" in message]
        assert machines.address("b") in warning

    run(story)


def test_expecting_one_machine_is_no_cause_for_a_warning_if_the_seeds_agree(caplog):
    async def story(machines):
        node = await machines.start("a", "abc", expected_machines=1)
        assert await node.store("starts").increment("all") == 1
        assert "expected_machines" not in caplog.text

    run(story)


def test_added_machines_wait_for_stopped_seeds_if_more_machines_are_expected():
    async def story(machines):
        added = [await machines.start(name, "abcdef", expected_machines=4) for name in "def"]
        await assert_waits(added[0], "3 of the 4")

    run(story)


@pytest.mark.parametrize(("seeds", "is_doubtful"), [("abcdef", True), ("bcdef", False)])
def test_expected_machines_that_are_no_majority_of_the_seeds_create_the_store_with_a_warning(
    seeds, is_doubtful, caplog
):
    async def story(machines):
        nodes = [await machines.start(name, seeds, expected_machines=3) for name in "def"]
        assert await nodes[0].store("starts").increment("all") == 1
        assert ("raise expected_machines" in caplog.text) == is_doubtful

    run(story)


def test_added_machines_behind_a_firewall_wait_although_they_are_as_many_as_expected():
    async def story(machines):
        await machines.shop()
        machines.world.partition([*"abc"], [*"def"])
        added = [await machines.start(name, "abcdef", expected_machines=3) for name in "def"]
        await assert_waits(added[0], "clusterkit store create")
        machines.world.heal()
        await assert_has_stock(added[0])

    run(story)


@pytest.mark.parametrize("expected", [None, 1, 2])
def test_added_machines_with_another_cookie_wait_although_they_are_a_majority_of_the_seeds(expected):
    async def story(machines):
        old = await machines.start("a", "a")
        await old.store("stock").put("pears", 7)
        added = [await machines.open(name, cookie="the cookie of staging", expected_machines=expected) for name in "bc"]
        await asyncio.gather(*(node.ring.join("shop", machines.seeds("abc"), alone=True) for node in added))
        await assert_waits(added[0], "refuse its cookie")
        with pytest.raises(NoQuorum, match="refuse its cookie"):
            await added[0].store.backend.create(1.0)
        for node in added:
            node.set_cookies(COOKIE)
        await assert_has_stock(added[0])

    run(story)


def test_a_seed_that_appears_with_another_cookie_blocks_only_the_store():
    async def story(machines):
        node, _ = [await machines.start(name, "abc") for name in "ab"]
        await asyncio.sleep(15)
        stranger = await machines.start("c", "", cookie="the cookie of staging")
        await asyncio.sleep(3)
        assert node.ready
        assert not node.ring.isolation
        with pytest.raises(NoQuorum, match="refuse its cookie"):
            await node.store("stock").put("pears", 7)
        assert not node.ready
        await stranger.aclose()
        await eventually(lambda: node.ready, timeout=60)

    run(story)


@pytest.mark.parametrize("asked", [0, 1])
@pytest.mark.parametrize("expected", [None, 2, 4])
def test_an_operator_forces_only_one_first_start(expected, asked, caplog):
    async def story(machines):
        machines.world.partition(["a", "b"], ["c", "d"])
        nodes = [await machines.start(name, "abcd", expected_machines=expected) for name in "ab"]
        await assert_waits(nodes[asked], "clusterkit store create")
        assert await nodes[asked].store.backend.create(4.0)
        assert "an operator has asked" in caplog.text
        await nodes[1 - asked].store("stock").put("pears", 7)
        assert not await nodes[asked].store.backend.create(4.0)
        late = await machines.start("c", "abcd", expected_machines=expected)
        await assert_waits(late, "clusterkit store create")
        machines.world.heal()
        await assert_has_stock(late)

    run(story)


def balance(machines, monkeypatch, choose):
    """Return an address that passes each connection to the machine that ``choose`` returns for the caller's name."""
    dial = Links.dial

    def balanced(links, host, port, *arguments):
        return dial(links, machines.world.network(choose(links.me.name)).host if port == 80 else host, 7000, *arguments)

    monkeypatch.setattr(Links, "dial", balanced)
    return ["10.9.9.9:80"]


def test_a_balanced_seed_that_leads_back_to_the_node_is_no_evidence_at_first(monkeypatch):
    async def story(machines):
        await machines.shop()
        turns = iter("d" * 10)
        await assert_has_stock(await machines.start("d", balance(machines, monkeypatch, lambda _: next(turns, "a"))))

    run(story)


def test_a_balanced_seed_that_also_leads_to_a_silent_machine_is_no_evidence(monkeypatch):
    async def story(machines):
        machines.world.partition(["a"], ["b"])
        turns = cycle("aaab")
        await assert_waits(await machines.start("a", balance(machines, monkeypatch, lambda _: next(turns))), "10.9.9.9")

    run(story)


def test_a_seed_that_leads_only_to_the_node_lets_it_start_and_is_still_dialled(monkeypatch):
    async def story(machines):
        targets = {name: name for name in "abc"}
        seeds = balance(machines, monkeypatch, targets.get)
        a = await machines.open("a")
        await a.ring.join("shop", seeds)
        await a.store("stock").put("pears", 7)
        assert a.stats()["refused"] == 0
        for other in "bc":  # even after it has led to a member
            node = await machines.start(other, "")
            targets["a"] = other
            await asyncio.sleep(35)
            assert other in a.ring
            await assert_has_stock(node)

    run(story)


def test_a_member_is_ready_only_while_it_can_use_the_store():
    async def story(machines):
        outside = await machines.open("d")
        assert "has not joined" in outside.why_not_ready
        a, b, _ = await machines.shop()
        machines.world.partition(["a"], ["b", "c"])
        await eventually(lambda: not a.ready, timeout=20)
        assert b.ready
        machines.world.heal()
        await assert_has_stock(a)
        await a.aclose()
        assert not a.ready

    run(story)


def test_a_ring_from_the_variables_may_be_joined_again_or_overridden():
    async def story(machines):
        await machines.shop()
        environ = {"CLUSTERKIT_RING": "shop", "CLUSTERKIT_SEEDS": ",".join(machines.seeds("abc"))}
        node = await machines.open("d", environ=environ)
        await assert_has_stock(node)
        await node.ring.join()
        await node.ring.join("shop", machines.seeds("b"))
        assert len(node.ring) == 4
        await node.ring.join("chat")
        assert (node.ring.id, len(node.ring)) == ("chat", 1)

    run(story)


def test_a_cookie_that_is_corrected_later_lets_the_node_join():
    async def story(machines):
        await machines.shop()
        machines.world.partition(["d"], ["a", "b", "c"])
        late = await machines.start("d", "abc", cookie="the cookie of last month")
        machines.world.heal()
        await asyncio.sleep(40)
        await assert_waits(late, "cookie")
        late.set_cookies(COOKIE)
        await assert_has_stock(late)

    run(story)


@pytest.mark.parametrize("expected", [None, 2])
@pytest.mark.parametrize(("theirs", "ours"), [("required", "off"), ("off", "required")])
def test_added_machines_wait_if_a_seed_refuses_them_over_encryption(theirs, ours, expected):
    async def story(machines):
        old = await machines.start("a", "a", encryption=theirs)
        await old.store("stock").put("pears", 7)
        added = [await machines.open(name, encryption=ours, expected_machines=expected) for name in "bc"]
        await asyncio.gather(*(node.ring.join("shop", machines.seeds("abc"), alone=True) for node in added))
        await assert_waits(added[0], "another setting of encryption")
        assert "cookie" not in added[0].why_not_ready

    run(story)


def test_two_members_that_refuse_each_other_over_encryption_accuse_nobody(caplog, monkeypatch):
    monkeypatch.setattr(
        MembershipDriver, "step", step := create_autospec(MembershipDriver.step, side_effect=MembershipDriver.step)
    )

    async def story(machines):
        middle = await machines.start("a", "a", encryption="preferred")
        middle.ring.on(MemberDown, (accused := []).append)
        middle.ring.on(MemberSuspect, accused.append)
        await machines.start("b", "a", encryption="required")
        await machines.start("c", "a", encryption="off")
        await asyncio.sleep(30)
        assert (len(middle.ring.alive), accused) == (3, [])
        assert "'b' requires encryption" in caplog.text
        events = [called.args[1] for called in step.call_args_list]
        assert {event.refused for event in events if isinstance(event, ConnectFailed)} == {False}

    run(story)
