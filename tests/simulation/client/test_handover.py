"""Single cases of a client's messages and locks during a fail-over, which the law of clients seldom or never draws."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from unittest.mock import patch

import pytest

from clusterkit import (
    CallTimeout,
    ClusterError,
    Config,
    GenServer,
    Mailbox,
    NodeDown,
    NoQuorum,
    call,
    cast,
    connect,
    deadline,
    hooks,
)
from clusterkit.errors import MailboxFull
from clusterkit.node.client.connection import ClientConnection, Reply
from clusterkit.runtime import now
from clusterkit.services.store.ring import RingBackend
from clusterkit.testing import SimCluster
from clusterkit.testing.path import Conditions
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation

handled = []  # by all actors together


@dataclass
class Log(GenServer):
    numbers: list[int] = field(default_factory=list)

    @cast
    async def note(self, number: int, seconds: float = 0.0, _padding: bytes = b"") -> None:
        await asyncio.sleep(seconds)
        handled.append(number)

    @call
    async def ask(self, number: int) -> None:
        handled.append(number)


async def start(node):
    node.actors(Log)
    await node.start(Log(), name="log")


@asynccontextmanager
async def cluster(size=3, config=None):
    handled.clear()
    async with (
        SimCluster(size, app=start, config=config) as sim,
        connect(sim.address("a"), cookie=COOKIE, network=sim.world.network("x"), config=config) as client,
    ):
        yield sim, client


async def moved(client):
    async with asyncio.timeout(20):
        while client.member.name == "a":
            await asyncio.sleep(0.001)


async def actor_on(sim, client, member):
    actors = sim["a"].actors(Log)
    actor = client.actors(Log).with_(timeout=60)[next(k for k in map(str, range(99)) if actors.owner(k).name == member)]
    await actor.ask(-1)
    handled.clear()
    return actor


@pytest.fixture
def a_seems_cut_off(monkeypatch):
    """As when it has lost only its database: its links work."""
    monkeypatch.setattr(RingBackend, "is_cut_off", property(lambda backend: backend._kernel.id.name == "a"))


@pytest.fixture
def before_step(monkeypatch):
    """Return a dict of async functions, each of which runs before every request with that name."""
    steps, request = {}, ClientConnection.request

    async def delayed(connection, operation, *arguments):
        if operation in steps:
            await steps[operation]()
        return await request(connection, operation, *arguments)

    monkeypatch.setattr(ClientConnection, "request", delayed)
    return steps


# -- casts to named actors


async def test_a_member_that_wakes_performs_no_request_that_has_timed_out():
    async with cluster() as (sim, client):
        log = client.ref(Log, "log", on="c").with_(timeout=0.2).proxy
        await log.ask(0)
        sim.pause("a")
        for late in await asyncio.gather(log.note(1), log.ask(2), return_exceptions=True):
            assert late.executed == "maybe"
        sim.resume("a")
        await asyncio.sleep(1)
        await log.ask(3)
        assert handled == [0, 3]


@pytest.mark.quick
@pytest.mark.parametrize("limit", [64 << 10, 1 << 20])
async def test_the_largest_casts_arrive_in_order_before_the_split_heals(limit, caplog):
    async with cluster(config=Config(message_limit=limit)) as (sim, client):
        log = client.ref(Log, "log", on="c").proxy
        sim.partition("a", ["b", "c"])
        for number in range(5):
            await log.note(number, 0.0, bytes(limit - 250))
        await moved(client)
        await log.ask(5)
        assert handled == [*range(6)]
        assert [member.name for member in sim["c"].ring.alive] == ["b", "c"]
        sim.heal()
        await sim.settle()
        assert handled == [*range(6)]
    assert "after later ones" not in caplog.text


async def test_a_cast_that_the_member_has_sent_in_pieces_is_handed_over():
    async with cluster() as (sim, client):
        link = sim["a"].kernel.links.get("c")
        link.max_body, send = 60_000, link.send_always  # as if c had a lower limit

        def split_at_the_envelope(message):
            if not message.is_notice:
                sim.partition("a", ["b", "c"])
            send(message)

        link.send_always = split_at_the_envelope
        log = client.ref(Log, "log", on="c").proxy
        await log.note(0, 0.0, bytes(200_000))
        await moved(client)
        assert handled == []
        await log.ask(1)
        assert handled == [0, 1]


async def test_a_client_goes_to_the_receiver_itself_if_its_new_member_is_cut_off_too():
    async with cluster() as (sim, client):
        await client.store("s").put("key", 0)
        sim.partition("a", "b", "c")
        for number, name in enumerate("bc"):
            await client.ref(Log, "log", on=name).proxy.note(number)
        with pytest.raises(NoQuorum):
            await client.store("s").put("key", 1)
        await client.ref(Log, "log").proxy.ask(2)
        assert (sorted(handled[:2]), handled[2:]) == ([0, 1], [2])


async def test_messages_wait_for_a_slow_handover_but_stores_and_locks_do_not(before_step):
    before_step["handover.begin"] = lambda: asyncio.sleep(12)
    async with cluster() as (sim, client), client.topic("t").subscribe() as messages:
        log = client.ref(Log, "log", on="c").proxy
        sim.partition("a", ["b", "c"])
        await log.note(0)
        await moved(client)
        client.topic("t").publish_nowait("kept")
        async with asyncio.timeout(4), client.lock("import"):
            await client.store("s").put("key", 1)
        with pytest.raises(CallTimeout) as raised:
            await log.note(1)
        assert raised.value.executed == "no"
        await asyncio.sleep(10)
        assert handled == [0]
        assert [getattr(await anext(messages), "value", None) for _ in range(2)] == [None, "kept"]


@pytest.mark.parametrize("step", ["handover.begin", "handover.read", "handover.write"])
async def test_a_client_that_vanishes_during_a_handover_loses_nothing(step, before_step):
    async with cluster() as (sim, client):
        before_step[step] = asyncio.Event().wait
        sim.partition("a", ["b", "c"])
        for number in range(5):
            await client.ref(Log, "log", on="c").proxy.note(number)
        await moved(client)
        await asyncio.sleep(2)
        await client.aclose(drain=False)
        sim.heal()
        await sim.settle()
        assert handled == [*range(5)]


async def test_a_former_member_that_freezes_during_the_handover_holds_its_client_up_only_briefly(before_step, caplog):
    async with cluster() as (sim, client):

        async def freeze():
            sim.pause("a")

        before_step["handover.next"] = freeze
        log = client.ref(Log, "log", on="c").with_(timeout=6).proxy
        sim.partition("a", ["b", "c"])
        await log.note(0)
        await moved(client)
        await log.ask(1)
        assert "that a still holds for c may arrive after later ones" in caplog.text


async def test_a_receiver_that_has_restarted_is_named_and_gets_its_casts_when_the_split_heals(caplog):
    async with cluster(5) as (sim, client):
        sim.partition("a", [*"bcde"], reset=True)
        await sim.restart("c")
        await client.ref(Log, "log", on="c").proxy.note(0)
        await moved(client)
        await client.ref(Log, "log").proxy.ask(1)
        assert "that a still holds for c may arrive after later ones: that member has restarted" in caplog.text
        sim.heal()
        await sim.settle()
        assert handled == [1, 0]


async def test_a_dead_machine_does_not_hold_up_every_move():
    async with cluster(5) as (sim, client):
        await client.store("s").put("key", 0)
        for name in "cde":
            sim.crash(name)
        await asyncio.sleep(20)
        delays = []
        for _ in range(3):
            await client.ref(Log, "log", on="c").proxy.note(0)
            with pytest.raises(NoQuorum):
                await client.store("s").put("key", 1)
            await client.members()
            began = now()
            await client.ref(Log, "log").proxy.ask(1)
            delays.append(round(now() - began))
        assert delays == [1, 0, 0]


async def test_a_client_leaves_a_member_whose_link_to_one_receiver_is_broken():
    async with cluster() as (sim, client):
        sim.partition("a", "c")
        await client.ref(Log, "log", on="c").proxy.note(0)
        await asyncio.sleep(10)
        with patch.object(sim["a"].store.backend, "do", side_effect=NoQuorum("")), pytest.raises(NoQuorum):
            await client.store("s").put("key", 1)
        await client.ref(Log, "log", on="c").proxy.ask(1)
        assert handled == [0, 1]


# -- casts to keys


@pytest.mark.usefixtures("a_seems_cut_off")
@pytest.mark.parametrize("owner", "ac")
@pytest.mark.parametrize("count", [80, 200], ids=["a call waits", "a cast waits"])
async def test_the_backlog_of_a_key_stays_ahead_of_the_request_that_waits_behind_it(owner, count, caplog):
    headers = []
    async with cluster() as (sim, client):
        actor = await actor_on(sim, client, owner)
        sending = hooks.on_send(lambda work: work.headers.update(trace="kept"), kinds=["cast"])
        handling = hooks.around(lambda work: headers.append(work.headers), kinds=["cast"])
        try:
            for number in range(count):
                await actor.note(number, 0.2)
            await actor.ask(count)
        finally:
            hooks.remove(sending)
            hooks.remove(handling)
        assert client.member.name != "a"
        assert handled == [*range(count + 1)]
        assert headers == [{"trace": "kept"}] * count
        assert not sim["a"]._gateway._keys._open
    assert not caplog.text


@pytest.mark.usefixtures("a_seems_cut_off")
async def test_recalled_casts_keep_their_order_if_the_client_moves_again_while_it_sends_them(before_step):
    async with cluster(4) as (sim, client):
        actor, steps = await actor_on(sim, client, "a"), [*range(80)]
        for number in range(80):
            await actor.note(number, 0.2)

        async def move_again():
            if (step := steps.pop(0)) == 0:
                sim.partition(
                    [client.member.name, "x"], "a"
                )  # the new member keeps the first casts, and a is no choice
            elif step == 3:
                asyncio.get_running_loop().call_soon(client.store._connector.connection.suspect)

        before_step["key.cast"] = move_again
        await moved(client)
        await actor.ask(80)
        assert len(steps) < 76
        assert handled == [*range(81)]


async def test_casts_that_a_slow_actor_by_key_already_has_are_handled_after_a_short_split(caplog):
    async with cluster() as (sim, client):
        actor = await actor_on(sim, client, "c")
        for number in range(60):
            await actor.note(number, 0.5)
        await asyncio.sleep(0.1)
        sim.partition("a", ["b", "c"])
        with pytest.raises(NoQuorum):
            await client.store("s").with_(timeout=2).put("key", 1)
        await client.ref(Log, "log").proxy.ask(-1)
        handled.remove(-1)
        assert client.member.name != "a"
        sim.heal()
        await asyncio.sleep(40)
        assert handled == [*range(60)]
        assert "Log.note" not in caplog.text


@pytest.mark.usefixtures("a_seems_cut_off")
@pytest.mark.parametrize(("step", "drain"), [("handover.read", True), ("handover.read", False), ("key.cast", False)])
async def test_recalled_casts_survive_a_close_unless_they_are_in_doubt(step, drain, before_step, caplog):
    async with cluster() as (sim, client):
        actor = await actor_on(sim, client, "a")
        for number in range(80):
            await actor.note(number, 0.2)
        before_step[step] = lambda: asyncio.sleep(1)
        await moved(client)
        await asyncio.sleep(0.5)
        await client.aclose(drain=drain)
        await asyncio.sleep(20)
        assert handled == [*range(80 - sim["a"].kernel.counters["dead_letters"])]
        assert (len(handled) < 80) == ("Log.note" in caplog.text) == (step == "key.cast")


async def test_a_cast_that_was_refused_during_a_split_is_not_sent_again_after_later_ones(caplog):
    async with cluster() as (sim, client):
        actor = await actor_on(sim, client, "c")
        await client.store("s").put("key", 0)
        [key] = sim["a"].actors.routes_to("Log").sender._routes
        await sim.run("b", sim["b"].actors(Log).kill(key))  # so a has the address of an actor that has ended
        sim.partition("a", ["b", "c"])
        await actor.note(0)
        with pytest.raises(NoQuorum):
            await client.store("s").with_(timeout=1.5).put("key", 1)
        await client.ref(Log, "log").proxy.ask(1)
        assert client.member.name != "a"
        sim.heal()
        await asyncio.sleep(20)
        assert handled == [1]
        assert "1 message for Log.note on a was not delivered" in caplog.text


# -- publish_nowait, and the first lock


async def test_publish_nowait_keeps_its_messages_while_no_member_answers(caplog):
    async with cluster(2) as (sim, client), sim["b"].topic("t").subscribe() as messages:
        sim.partition("x", ["a", "b"], reset=True)
        await asyncio.sleep(0.1)
        for number in range(3):
            client.topic("t").publish_nowait(number)
        with pytest.raises(NodeDown) as raised:
            await client.topic("t").publish("refused")
        assert raised.value.executed == "no"
        asyncio.get_running_loop().call_later(30, sim.heal)
        await client.topic("t").publish(3, timeout=60)
        assert [(await anext(messages)).value for _ in range(messages.unread)] == [*range(4)]
    assert "may be lost" not in caplog.text
    assert caplog.text.count("are waiting for a member") == 1


async def test_waiting_messages_of_publish_nowait_do_not_fail_a_subscription():
    async with cluster(1) as (sim, client):
        sim.partition("x", "a", reset=True)
        await asyncio.sleep(0.1)
        client.topic("other").publish_nowait(1)
        asyncio.get_running_loop().call_later(7, sim.heal)
        async with client.topic("t").subscribe() as messages:
            await client.topic("t").publish(2)
            assert (await anext(messages)).value == 2


@pytest.mark.parametrize(("count", "kept"), [(30, range(30)), (50, [0, *range(16, 50)])])
async def test_a_long_outage_drops_only_the_oldest_messages_for_which_the_queue_has_no_room(count, kept, caplog):
    async with cluster(1) as (sim, client), sim["a"].topic("t").subscribe() as messages:
        sim.partition("x", "a", reset=True)
        for number in range(count):
            await asyncio.sleep(1)
            client.topic("t").publish_nowait([number, bytes(500_000)])
        sim.heal()
        await client.topic("t").publish(["last"], timeout=60)
        assert [(await anext(messages)).value[0] for _ in range(messages.unread)] == [*kept, "last"]
    assert ("15 messages of publish_nowait were dropped" in caplog.text) == (count == 50)


async def test_a_long_outage_neither_fails_publish_nowait_nor_delays_the_close(caplog):
    async with cluster(1, Config(drain_timeout=60)) as (sim, client):
        sim.crash("a", reset=True)
        for _ in range(61):
            client.topic("t").publish_nowait(bytes(500_000))
            await asyncio.sleep(1)
        await asyncio.sleep(6)
        client.topic("t").publish_nowait("last")
        async with asyncio.timeout(6):
            await client.aclose()
        assert "may be lost: the client was closed" in caplog.text


async def test_the_first_lock_waits_for_a_member_as_long_as_it_may():
    async with cluster(1) as (sim, client):
        sim.crash("a", reset=True)
        with pytest.raises(NoQuorum):
            await client.lock("import", timeout=7).enter()

        async def restart():
            await asyncio.sleep(30)
            await sim.start("a")

        restarting = asyncio.create_task(restart())
        async with client.lock("import") as lock:
            assert lock.token
        await restarting


# -- programs that a fail-over must not harm


class Printer(GenServer):
    mailbox = Mailbox(2, overflow="block")

    @cast
    async def print(self) -> None:
        for _ in range(10):  # in steps, so that a pause prolongs it
            await asyncio.sleep(0.1)


async def test_a_client_that_returns_to_a_stalled_member_recalls_no_casts():
    async with cluster(1) as (sim, client):
        await sim.run("a", sim["a"].start(Printer(), name="printer"))
        printer, actor = client.ref(Printer, "printer").with_(timeout=30).proxy, await actor_on(sim, client, "a")

        async def fill_printer():  # one of these casts is answered on the former connection, after the stall
            for _ in range(6):
                await printer.print()

        filling = asyncio.create_task(fill_printer())
        for number in range(40):
            await actor.note(number, 0.1)
        await asyncio.sleep(0.3)
        sim.pause("a")
        asyncio.get_running_loop().call_later(4.5, sim.resume, "a")
        await asyncio.sleep(4.3)
        for number in range(40, 45):
            await actor.note(number, 0.1)
        await filling
        await asyncio.sleep(10)
        assert handled == [*range(45)]


async def test_recalled_casts_of_a_class_that_only_the_former_member_holds_delay_calls_briefly(caplog):
    async def start_on_a(node):
        await node.start(Log(), name="log")
        if node.id.name == "a":
            node.actors(Log)

    async with (
        SimCluster(3, app=start_on_a) as sim,
        connect(sim.address("a"), cookie=COOKIE, network=sim.world.network("x")) as client,
    ):
        await asyncio.sleep(3)
        sim.partition("a", ["b", "c"])
        number = 0
        while client.member.name == "a":
            with suppress(ClusterError):
                await client.actors(Log)[str(number := number + 1)].note(number)
            await asyncio.sleep(0.5)
        await client.ref(Log, "log", on="c").with_(timeout=12).proxy.ask(0)
        assert "to a key of Log may be lost" in caplog.text


async def test_waiting_messages_of_publish_nowait_do_not_prolong_a_publication():
    async with cluster(1) as (sim, client):
        sim.crash("a", reset=True)
        await asyncio.sleep(1)
        client.topic("t").publish_nowait(1)
        await asyncio.sleep(10.5)
        async with asyncio.timeout(1):
            with pytest.raises(NodeDown, match="not sent yet"):
                await client.topic("t").publish(2, timeout=0.2)


async def test_a_silent_outage_does_not_fail_publish_nowait(caplog):
    async with cluster(1) as (sim, client):
        sim.partition("x", "a")
        for _ in range(150):
            client.topic("t").publish_nowait(bytes(250_000))
            await asyncio.sleep(0.1)
        assert "messages of publish_nowait may be lost" in caplog.text


@pytest.mark.parametrize(("latency", "begin", "length"), [(0.5, 11.2, 1.8), (0.15, 11.05, 3.1), (0.15, 10.3, 3.8)])
async def test_a_distant_client_keeps_its_lock_through_a_short_outage(latency, begin, length):
    async with cluster() as (sim, client):
        for member in sim.names:
            sim.world.shape(Conditions(latency=latency), "x", member)
            sim.world.shape(Conditions(latency=latency), member, "x")
        async with client.lock("import") as lock:
            await asyncio.sleep(begin)
            sim.partition("x")
            await asyncio.sleep(length)
            sim.heal()
            await asyncio.sleep(30)
            lock.check()


async def test_a_close_waits_for_the_attempt_to_send_that_is_under_way():
    async with cluster(2) as (sim, client), sim["b"].topic("t").subscribe() as messages:
        sim.partition("x", reset=True)
        await asyncio.sleep(0.1)
        client.topic("t").publish_nowait(1)
        await asyncio.sleep(6)  # the first attempt has failed
        asyncio.get_running_loop().call_later(1, sim.heal)
        await client.aclose()
        await asyncio.sleep(1)
        assert messages.unread == 1


async def test_a_large_queue_of_publish_nowait_continues_on_the_next_member():
    async with cluster() as (sim, client), sim["b"].topic("t").subscribe() as messages:
        sim.world.shape(Conditions(latency=0.01), "x", "a")
        for number in range(600):
            client.topic("t").publish_nowait([number, bytes(20_000)])
        await asyncio.sleep(0.05)
        sim.crash("a")
        async with asyncio.timeout(30):
            numbers = []
            while 599 not in numbers:
                numbers.append((await anext(messages)).value[0])
        assert numbers == sorted(set(numbers))
        assert len(numbers) > 590


@pytest.mark.usefixtures("a_seems_cut_off")
async def test_a_recalled_cast_waits_for_room_on_the_new_member(monkeypatch):
    request, refusals = ClientConnection.request, [Reply(None, MailboxFull("no room"))] * 2

    async def refuse_at_first(connection, operation, *arguments):
        if operation == "key.cast" and connection.member.name != "a" and refusals:
            return refusals.pop()
        return await request(connection, operation, *arguments)

    monkeypatch.setattr(ClientConnection, "request", refuse_at_first)
    async with cluster() as (sim, client):
        actor = await actor_on(sim, client, "a")
        for number in range(80):
            await actor.note(number, 0.2)
        await moved(client)
        await actor.ask(80)
        assert not refusals
        assert handled == [*range(81)]


async def test_a_close_gives_a_recent_message_the_time_of_a_call():
    async with cluster(2) as (sim, client), sim["b"].topic("t").subscribe() as messages:
        sim.partition("x", reset=True)
        await asyncio.sleep(0.1)
        client.topic("t").publish_nowait(1)
        await asyncio.sleep(9.5)  # the second attempt is about to fail
        client.topic("t").publish_nowait(2)
        asyncio.get_running_loop().call_later(1.5, sim.heal)
        await client.aclose()
        await asyncio.sleep(1)
        assert messages.unread == 2


async def test_a_subscription_begins_after_the_messages_that_its_client_has_queued():
    async with cluster(2) as (sim, client):
        sim.partition("x", reset=True)
        await asyncio.sleep(0.1)
        for number in range(5):
            client.topic("t").publish_nowait(number)
            await asyncio.sleep(0.01)
        asyncio.get_running_loop().call_later(7, sim.heal)
        async with client.topic("t").subscribe() as messages:
            await asyncio.sleep(2)
            assert messages.unread == 0


async def test_a_queued_message_does_not_delay_the_close_or_the_failure_of_a_subscription():
    async with cluster(2) as (sim, client):
        sim.partition("x", reset=True)
        await asyncio.sleep(0.1)
        client.topic("t").publish_nowait(1)
        await asyncio.sleep(5.2)
        async with asyncio.timeout(client.config.call_timeout + 0.5):
            with pytest.raises(NodeDown):
                async with client.topic("other").subscribe():
                    pass
        async with asyncio.timeout(client.config.call_timeout + 0.5):
            await client.aclose()


async def test_a_close_has_no_limit_of_its_own_once_a_member_accepts_the_queue_again():
    async with cluster(2) as (sim, client), sim["b"].topic("t").subscribe() as messages:
        for member in "ab":
            sim.world.shape(Conditions(latency=0.05), "x", member)
        sim.partition("x", reset=True)
        await asyncio.sleep(0.5)
        client.topic("t").publish_nowait(b"")
        await asyncio.sleep(5.5)
        for _ in range(200):
            client.topic("t").publish_nowait(bytes(20_000))
        asyncio.get_running_loop().call_later(2, sim.heal)
        await client.aclose()
        await asyncio.sleep(1)
        assert messages.unread == 201


async def test_a_deadline_shortens_the_wait_for_queued_messages_in_an_outage():
    async with cluster(1) as (sim, client):
        sim.crash("a", reset=True)
        await asyncio.sleep(1)
        client.topic("t").publish_nowait(1)
        await asyncio.sleep(20)
        async with asyncio.timeout(1.1):
            with pytest.raises(NodeDown, match="not sent yet"), deadline(1):
                await client.topic("t").publish(2)


async def test_a_link_that_is_too_thin_for_a_batch_delays_a_publication_by_one_attempt():
    async with SimCluster(1) as sim:
        sim.world.shape(Conditions(latency=0.2, window=1024), "x", "a")
        async with connect(sim.address("a"), cookie=COOKIE, network=sim.world.network("x")) as client:
            for _ in range(20):
                client.topic("t").publish_nowait(bytes(45_000))
            async with asyncio.timeout(8):
                with pytest.raises(NodeDown, match="not sent yet"):
                    await client.topic("t").publish(1, timeout=1)


@pytest.mark.parametrize("waits", ["publish", "close"])
async def test_a_batch_in_doubt_does_not_end_the_wait_for_a_long_queue(waits):
    async with cluster(config=Config(drain_timeout=60)) as (sim, client), sim["c"].topic("t").subscribe() as messages:
        for member in sim.names:
            sim.world.shape(Conditions(latency=0.05), "x", member)
        for number in range(200):
            client.topic("t").publish_nowait([number, bytes(30_000)])
        asyncio.get_running_loop().call_later(6, sim.crash, "a")
        await (client.aclose() if waits == "close" else client.topic("other").publish(1, timeout=2))
        await asyncio.sleep(1)
        assert messages.unread >= 198


async def test_a_batch_that_was_in_doubt_long_ago_does_not_limit_the_wait_for_new_messages(caplog):
    async with cluster(2) as (sim, client):
        sim.world.shape(Conditions(latency=0.2, window=8192), "x", "b")
        client.topic("t").publish_nowait(1)
        sim.crash("a")
        await asyncio.sleep(20)
        assert "1 messages of publish_nowait may be lost" in caplog.text
        client.topic("t").publish_nowait(bytes(45_000))  # takes longer than the timeout
        await client.topic("t").publish(2, timeout=0.5)
