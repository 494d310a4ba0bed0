"""`Topic.presence` on members and clients: its events, and no ghosts after kills, splits and deploys."""

import asyncio
import json
from collections import Counter
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass

import pytest

from clusterkit import (
    Config,
    ConfigError,
    Joined,
    Lagged,
    Left,
    MessageTooLarge,
    NoSuchMethod,
    Subscriber,
    UnsupportedPayload,
    UsageError,
    connect,
    message,
    web,
)
from clusterkit.core.values.payload import encode
from clusterkit.node.client.gateway import OPERATIONS
from clusterkit.runtime import rng
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation(seeds=2)


@message
@dataclass
class Profile:
    colour: str


class View:
    """Reads the presence of "room" in the background, and checks the rules that every event must keep."""

    def __init__(self, cluster, topic="room"):
        self.present, self._events = {}, []
        self.task = asyncio.create_task(self._read(cluster.topic(topic).presence()))

    async def _read(self, presence):
        async for event in presence:
            assert isinstance(event, Joined) == (event.id not in self.present)
            if isinstance(event, Joined):
                self.present[event.id] = event.subscriber
            else:
                assert self.present.pop(event.id) == event.subscriber
            assert event.connections == self.names.count(event.subscriber.name)
            self._events.append(event)

    @property
    def names(self):
        return sorted(subscriber.name for subscriber in self.present.values())

    async def news(self, after=1.0):
        """Wait, and return the events since the last call, as in "+ada" and "-ada"."""
        await asyncio.sleep(after)
        if self.task.done():
            self.task.result()
        events, self._events = self._events, []
        return [f"{'+' if isinstance(event, Joined) else '-'}{event.subscriber.name}" for event in events]


def client_of(sim, name, host="client"):
    return connect([sim.address(name)], cookie=COOKIE, network=sim.world.network(host))


async def enter(cluster, name, topic="room", **options):
    return await cluster.topic(topic).subscribe(name=name, **options).__aenter__()


@pytest.fixture(params=["member", "client"])
def kind(request):
    return request.param


async def reader_on(sim, name, kind, stack):
    return sim[name] if kind == "member" else await stack.enter_async_context(client_of(sim, name))


async def test_current_subscribers_come_first_and_a_second_tab_is_counted(kind):
    async with SimCluster(3) as sim, AsyncExitStack() as stack:
        first = await enter(sim["b"], "ada")
        await enter(sim["a"], "eve", "hall")
        view = View(await reader_on(sim, "a", kind, stack))
        assert await view.news() == ["+ada"]
        second = await enter(sim["b"], "ada")
        await enter(sim["a"], "bob")
        await enter(sim["c"], "log", "ro*")
        await first.aclose()
        assert await view.news() == ["+ada", "+bob", "+log", "-ada"]
        await second.aclose()
        assert await view.news() == ["-ada"]
        assert list(view.present.values()) == sim["a"].topic("room").subscribers()  # a reader is not among them
        assert await View(sim["b"], "ro*").news() == ["+log"]
    await asyncio.wait_for(view.task, 1)  # the loop ends with its node or client


async def test_meta_reaches_every_reader_and_leaves_a_subscriber_as_it_was(kind):
    async with SimCluster(2) as sim, AsyncExitStack() as stack:
        await enter(await reader_on(sim, "a", kind, stack), "ada", meta=Profile("red"))
        await enter(sim["a"], "bob", meta={"tags": []})
        await enter(sim["a"], "eve", meta=False)
        await sim.start("late")
        for cluster in (sim["a"], sim["b"], await reader_on(sim, "late", kind, stack)):
            await (view := View(cluster)).news()
            assert [subscriber.meta for subscriber in view.present.values()] == [Profile("red"), {"tags": []}, False]
        bob = sim["b"].topic("room").subscribers()[1]
        assert (bob, hash(bob), bob.meta) == (Subscriber("bob", "a"), hash(("bob", "a")), {"tags": []})
        assert repr(bob) == "Subscriber(name='bob', node='a')"


async def test_a_meta_that_cannot_be_read_harms_only_itself():
    async with SimCluster(2) as sim:
        for name, packed in [("ada", encode(Profile("red")).replace(b"colour", b"colore")), ("bob", b"\xc1")]:
            subscription = sim["a"].topic("room").subscribe(name=name)
            subscription.packed_meta = packed
            await subscription.__aenter__()
        assert await View(sim["b"]).news() == ["+ada", "+bob"]
        assert [subscriber.meta for subscriber in sim["b"].topic("room").subscribers()] == [{"colore": "red"}, None]


async def test_many_large_metas_fit_the_smallest_message_limit(kind):
    async with SimCluster(1, config=Config(message_limit=1 << 16)) as sim, AsyncExitStack() as stack:
        for number in range(200):
            await enter(sim["a"], str(number), meta="x" * 1_000)
        await sim.start("b")
        assert len(await View(await reader_on(sim, "b", kind, stack)).news()) == 200


async def test_invalid_arguments_are_refused_at_once(kind):
    async with SimCluster(1) as sim, AsyncExitStack() as stack:
        room = (await reader_on(sim, "a", kind, stack)).topic("room")
        with pytest.raises(MessageTooLarge, match="meta has 1,027 bytes"):
            room.subscribe(meta="x" * 1_024)
        with pytest.raises(UnsupportedPayload, match="meta"):
            room.subscribe(meta=object())
        with pytest.raises(ConfigError, match="limit"):
            room.presence(limit=0)
        async with room.presence() as events:
            waiting = asyncio.create_task(anext(events, "end"))
            await asyncio.sleep(1)
            with pytest.raises(UsageError, match="another task"):
                await anext(events)
        assert await waiting == "end"


async def test_a_slow_reader_gets_lagged_and_then_the_net_changes(kind):
    async with SimCluster(2) as sim, AsyncExitStack() as stack:
        ada = await enter(sim["b"], "ada")
        async with (await reader_on(sim, "a", kind, stack)).topic("room").presence(limit=4) as events:
            assert (await anext(events)).subscriber.name == "ada"
            await ada.aclose()
            await enter(sim["b"], "bob")
            for _ in range(2):
                await (await enter(sim["b"], "brief")).aclose()
            await asyncio.sleep(1)
            lagged, *net = [await anext(events) for _ in range(3)]
        assert lagged == Lagged(2)
        assert [(type(event), event.subscriber.name) for event in net] == [(Left, "ada"), (Joined, "bob")]


async def test_a_read_that_times_out_loses_nothing_and_a_loop_that_is_left_keeps_nothing(kind):
    async with SimCluster(1) as sim, AsyncExitStack() as stack:
        room = (await reader_on(sim, "a", kind, stack)).topic("room")
        events = room.presence()
        for timeout in (1e-6, 1):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(timeout):
                    await anext(events)
        await enter(sim["a"], "ada")
        assert (await anext(events)).subscriber.name == "ada"
        await events.aclose()
        async for _ in room.presence():
            break
        await asyncio.sleep(1)
        assert not sim["a"].topic.watchers._topics


@pytest.mark.parametrize("fault", ["kill", "power failure", "stop", "restart", "removal", "leave"])
async def test_the_subscribers_of_a_node_leave_with_it(fault, kind):
    async with SimCluster(3) as sim, AsyncExitStack() as stack:
        await enter(sim["b"], "ada")
        await enter(sim["c"], "bob")
        view = View(await reader_on(sim, "a", kind, stack))
        assert await view.news() == ["+ada", "+bob"]
        match fault:
            case "kill" | "power failure":
                sim.crash("b", reset=fault == "kill")
            case "stop":
                await sim.stop("b")
            case "restart":
                await sim.restart("b")
            case "removal":
                await sim["a"].ring.remove("b")
            case "leave":
                await sim["b"].ring.leave()
        assert await view.news(1 if fault == "stop" else 20) == ["-ada"]


async def test_a_member_that_leaves_and_joins_again_sees_and_is_seen_again():
    async with SimCluster(2) as sim:
        await enter(sim["a"], "ada")
        await enter(sim["b"], "bob", meta=7)
        views, ring = [View(node) for node in sim.running], sim["b"].ring.id
        await sim["b"].ring.leave()
        assert [(await view.news())[2:] for view in views] == [["-bob"], ["-ada"]]
        await sim.run("b", sim["b"].ring.join(ring, [sim.address("a")]))
        assert [await view.news(5) for view in views] == [["+bob"], ["+ada"]]


async def test_a_healed_split_brings_back_only_those_who_are_still_there():
    async with SimCluster(3) as sim:
        await enter(sim["a"], "ada")
        await enter(sim["b"], "bob")
        eve = await enter(sim["b"], "eve")
        here, there = View(sim["a"]), View(sim["b"])
        sim.partition("b", ["a", "c"])
        await asyncio.sleep(30)
        assert (here.names, there.names) == (["ada"], ["bob", "eve"])
        await eve.aclose()
        await enter(sim["b"], "joe")
        sim.heal()
        await asyncio.gather(here.news(30), there.news(30))
        assert here.names == there.names == ["ada", "bob", "joe"]


async def test_a_list_that_is_sent_again_in_several_batches_reports_only_its_differences():
    async with SimCluster(2) as sim:
        subscriptions = [await enter(sim["b"], str(number), meta="x" * 1_000) for number in range(300)]
        view = View(sim["a"])
        assert len(await view.news()) == 300
        await subscriptions[7].aclose()
        peers = sim["b"].topic.peers
        peers.has_topics_now(peers.by_name["a"])  # a new outbox, which never mentions the one that has left
        assert await view.news() == ["-7"]


async def test_a_client_that_is_cut_off_leaves_until_it_is_back():
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        await enter(client, "ada")
        view = View(sim["b"])
        sim.world.partition("client", ["a", "b"])
        assert await view.news(60) == ["+ada", "-ada"]
        sim.heal()
        assert await view.news(60) == ["+ada"]


async def test_a_client_gets_only_the_differences_after_a_fail_over():
    async with SimCluster(3) as sim, client_of(sim, "a") as client:
        await enter(sim["a"], "ada")
        await enter(sim["b"], "bob")
        view = View(client)
        assert await view.news() == ["+ada", "+bob"]
        sim.crash("a")
        await enter(sim["c"], "eve")
        assert sorted(await view.news(30)) == ["+eve", "-ada"]


async def test_a_client_raises_when_it_fails_over_to_a_member_without_presence(monkeypatch):
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        await (view := View(client)).news()
        monkeypatch.delitem(OPERATIONS, "topic.presence")
        await sim.stop("a")
        with pytest.raises(NoSuchMethod, match="upgrade that member"):
            await view.news(30)


async def test_deploys_kills_and_splits_leave_no_ghosts_and_no_traffic():
    chance, tabs = rng("presence"), {}

    async def churn():
        while True:
            await asyncio.sleep(chance.uniform(0, 0.5))
            if tabs and chance.random() < 0.4:
                await chance.choice([tab for tab in tabs if not tab.has_ended] or list(tabs)).aclose()
            else:
                node = chance.choice(sim.running)
                with suppress(UsageError):  # it is closing
                    tabs[await enter(node, chance.choice(["ada", "bob", "eve"]))] = node

    async with SimCluster(4) as sim, client_of(sim, "a") as client:
        views = [View(sim["d"]), View(client)]
        churning = asyncio.create_task(churn())
        for name in "abc":
            await sim.stop(name)
            views.append(View(await sim.start(name)))
            sim.partition(cut := chance.choice("abcd"), set("abcd") - {cut})
            await asyncio.sleep(chance.uniform(1, 15))
            sim.heal()
            await asyncio.sleep(3)
        churning.cancel()
        await asyncio.wait([churning])
        sim.crash("a")
        views[2] = View(await sim.start("a"))
        await asyncio.sleep(40)
        expected = Counter(
            Subscriber(tab.name, node.id.name)
            for tab, node in tabs.items()
            if node in sim.running and not tab.has_ended
        )
        assert expected
        for view in views:
            await view.news(0)
            assert Counter(view.present.values()) == expected
        batches = [peer.contacts for node in sim.running for peer in node.topic.peers.by_name.values()]
        assert await views[0].news(30) == []
        assert batches == [peer.contacts for node in sim.running for peer in node.topic.peers.by_name.values()]


async def test_an_event_stream_reports_presence_at_once_and_names_stay_data(kind):
    async def read(events):
        async with asyncio.timeout(1):
            while (text := await anext(events)).startswith((":", "retry")):
                pass
        head, data, *end = text.split("\n")
        assert end == ["", ""]
        return head, json.loads(data.removeprefix("data: "))

    odd = "<b>\n\nevent: left"
    async with SimCluster(2) as sim, AsyncExitStack() as stack:
        room = (await reader_on(sim, "a", kind, stack)).topic("room")
        with pytest.raises(UsageError, match="presence"):
            web.event_stream(room.subscribe(), presence=True)
        async with aclosing(web.event_stream(room.subscribe(name="ada"), presence=room.presence())) as events:
            assert (await read(events))[1]["name"] == "ada"
            reading = asyncio.create_task(read(events))
            await asyncio.sleep(0.1)
            other = await enter(sim["b"], odd, meta=Profile("red"))
            head, data = await reading
            assert (head, data["name"], data["meta"]) == ("event: joined", odd, {"colour": "red"})
            await room.publish("hi")
            assert (await read(events))[1] == "hi"
            await other.aclose()
            assert await read(events) == ("event: left", data | {"connections": 0})
        await asyncio.sleep(1)
        assert not sim["a"].topic.watchers._topics
