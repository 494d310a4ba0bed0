"""References and node ids travel in messages. Storage takes references by name only."""

import asyncio
import gc
from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit import (
    CallTimeout,
    Child,
    Down,
    GenServer,
    NodeDown,
    NodeId,
    NoSuchServer,
    NotSaved,
    Ref,
    Supervisor,
    UnsupportedPayload,
    UsageError,
    call,
    cast,
    connect,
    job,
    message,
)
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.payload import PayloadError, decode, encode, encode_stored
from clusterkit.core.values.signatures import LazyCodec
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation


class Worker(GenServer):
    def __init__(self) -> None:
        self.notes: list[Any] = []

    @call
    async def where(self) -> str:
        return self.node.id.name

    @cast
    async def note(self, text: str) -> None:
        self.notes.append(text)

    async def handle_info(self, info: object) -> None:
        self.notes.append(info)


@message
@dataclass
class Order:
    reply_to: Ref[Worker]
    others: list[Ref[Worker] | None]
    origin: NodeId


class Desk(GenServer):
    def __init__(self) -> None:
        self.kept: Any = None
        self.downs: list[Down] = []

    @call
    async def keep(self, worker: Ref[Worker]) -> Ref[Worker]:
        self.kept = worker
        self.monitor(worker)
        return worker

    @call
    async def echo(self, value):
        self.kept = value
        return value

    @call
    async def tally(self, counts: dict[Ref[Worker], int], seen: set[Ref[Worker]]) -> list[Ref[Worker]]:
        return [worker for worker in counts if worker in seen]

    @call
    async def hire(self) -> Ref[Worker]:
        return await self.node.start(Worker())

    @call
    async def complain(self, worker: Ref[Worker]) -> None:
        raise LookupError("busy", worker)

    async def handle_info(self, info: Down) -> None:
        self.downs.append(info)


async def desk_on(sim, name, *, seen_from="a"):
    await sim[name].start(desk := Desk(), name="desk")
    return desk, sim[seen_from].ref(Desk, "desk", on=name).proxy


@pytest.mark.parametrize("by_name", [False, True])
async def test_a_received_reference_works_and_equals_the_original(by_name):
    async with SimCluster(3) as sim:
        original = await sim["a"].start(worker := Worker(), name="worker")
        original = sim["a"].ref(Worker, "worker") if by_name else original
        desk, proxy = await desk_on(sim, "b")
        returned = await proxy.keep(original.with_(timeout=0.5, retry=3))
        third, _ = await desk_on(sim, "c")
        await sim["b"].ref(Desk, "desk", on="c").call(Desk.keep, desk.kept)

        assert len({original, returned, desk.kept, third.kept}) == 1
        assert returned.address.node is None
        assert (desk.kept._timeout, desk.kept._retry) == (None, 0)
        assert third.kept.node == sim["a"].id
        assert await third.kept.proxy.where() == "a"
        await third.kept.cast(Worker.note, "cast")
        await third.kept.send("info")
        await third.kept.proxy.where()
        assert worker.notes == ["cast", "info"]

        await sim["a"].stop("worker")
        await asyncio.sleep(1)
        assert [(down.ref, down.reason) for down in desk.downs + third.downs] == [(original, "normal")] * 2


async def test_a_reference_is_used_through_the_node_that_received_it():
    async with SimCluster(3) as sim:
        desk, proxy = await desk_on(sim, "b")
        await proxy.keep(await sim["c"].start(Worker()))
        hired = await proxy.hire()
        sim.partition("b", ["a", "c"])
        await sim.settle(strict=True)
        for ref in (desk.kept, hired):
            with pytest.raises((CallTimeout, NodeDown)):
                await ref.proxy.where()
        sim.heal()
        await sim.settle(strict=True)
        assert (await desk.kept.proxy.where(), await hired.proxy.where()) == ("c", "b")


async def test_references_and_node_ids_need_no_annotation_and_may_be_nested():
    async with SimCluster(2) as sim:
        one, two = await sim["a"].start(Worker()), await sim["b"].start(Worker())
        desk, proxy = await desk_on(sim, "b")
        for value in (Order(one, [None, two], sim["a"].id), {"who": [one, sim["b"].id]}, sim["a"].id):
            assert await proxy.echo(value) == desk.kept == value
        assert await proxy.tally({one: 1, two: 2}, seen={two}) == [two]

        async with sim["b"].topic("workers").subscribe() as messages:
            await sim.settle(strict=True)
            await sim["a"].topic("workers").publish([one, sim["a"].id])
            received, origin = (await anext(messages)).value
        assert (received, origin) == (one, sim["a"].id)
        assert await received.proxy.where() == "a"


async def test_the_annotation_gives_the_class_if_that_of_the_sender_is_not_loaded():
    class Local(Worker): ...

    async with SimCluster(2) as sim:
        ref = await sim["a"].start(Local())
        desk, proxy = await desk_on(sim, "b")
        await proxy.keep(ref)
        assert await desk.kept.proxy.where() == "a"
        await proxy.echo(Order(ref, [ref], ref.node))
        assert await desk.kept.others[0].proxy.where() == "a"
        await proxy.echo(ref)
        assert await desk.kept.call(Worker.where) == "a"
        with pytest.raises(UnsupportedPayload, match=r"reply_to: expected Ref, got str"):
            await proxy.echo(Order("worker", [], ref.node))


@pytest.mark.parametrize("end", ["kill", "deploy"])
async def test_a_reference_to_one_run_never_reaches_a_successor_but_one_by_name_does(end):
    async with SimCluster(2) as sim:
        run = await sim["a"].start(Worker(), name="worker")
        desk, proxy = await desk_on(sim, "b")
        await proxy.keep(run)
        await proxy.echo([run, sim["a"].ref(Worker, "worker")])
        pinned, named = desk.kept
        sim.crash("a") if end == "kill" else await sim.stop("a")
        await sim.start("a")
        successor = await sim["a"].start(Worker(), name="worker")
        await sim.settle(strict=True)

        assert successor.address.to == run.address.to
        assert pinned != successor
        assert await named.proxy.where() == "a"
        assert [down.ref for down in desk.downs] == [run]
        home, proxy = await desk_on(sim, "a", seen_from="b")
        await proxy.echo(pinned)
        for stale in (pinned, home.kept):
            with pytest.raises(NodeDown) as caught:
                await stale.proxy.where()
            assert (caught.value.reason, caught.value.executed) == ("restarted", "no")


async def test_a_reference_stays_in_its_set_and_returns_home_when_its_node_gets_a_new_incarnation():
    async with SimCluster(1) as sim:
        kernel, ref = sim["a"].kernel, await sim["a"].start(Worker())
        refs, packed = {ref}, encode(ref)
        await kernel.renew(kernel.id.incarnation + 1)
        assert decode(packed, receiver=kernel) in refs


async def test_a_reference_neither_keeps_its_actor_alive_nor_ends_it():
    async with SimCluster(2) as sim:
        desk, proxy = await desk_on(sim, "b")
        run = await sim["a"].start(Worker())
        await proxy.echo(run)
        desk.kept = None
        gc.collect()
        assert await run.proxy.where() == "a"
        await sim["a"].stop(run)
        assert await proxy.echo(run) == run
        with pytest.raises(NoSuchServer):
            await desk.kept.proxy.where()


class App(Supervisor):
    def children(self):
        return [Child(Worker, name="one"), Child(Worker)]


async def test_a_supervisor_is_managed_from_another_node():
    async with SimCluster(2) as sim:
        local = await sim["b"].start(App(), name="app")
        app = sim["a"].ref(App, "app", on="b").proxy
        children = await app.which_children()
        assert children == await local.proxy.which_children()
        assert await children[1].ref.proxy.where() == "b"
        await app.stop_child(children[1].ref)
        assert await (await app.restart_child(children[1].ref)).proxy.where() == "b"


async def test_an_exception_that_holds_a_reference_keeps_its_class():
    async with SimCluster(2) as sim:
        _, proxy = await desk_on(sim, "b")
        with pytest.raises(LookupError, match=r"busy.*Ref\[Worker\]"):
            await proxy.complain(await sim["a"].start(Worker()))


async def test_a_client_uses_and_passes_on_references():
    async with (
        SimCluster(2) as sim,
        connect([sim.address("a")], cookie=COOKIE, network=sim.world.network("script")) as client,
    ):
        for name in "ab":
            desk, _ = await desk_on(sim, name)
            proxy = client.ref(Desk, "desk", on=name).proxy
            hired = await proxy.hire()
            await hired.proxy.note("cast")
            await hired.send("info")
            assert await hired.proxy.where() == name
            assert await proxy.keep(hired) == desk.kept == hired
        async with client.topic("workers").subscribe() as messages:
            await sim["a"].topic("workers").publish(hired)
            assert await (await anext(messages)).value.proxy.where() == "b"
        with pytest.raises(UnsupportedPayload, match="on="):
            await proxy.keep(client.ref(Worker, "worker"))
        await sim.restart("b")
        await sim.settle(strict=True)
        with pytest.raises(NodeDown):
            await hired.proxy.where()


class Room(GenServer):
    host: Ref[Worker] | None = None

    def __init__(self) -> None:
        self.guests = []

    @call
    async def set_host(self, host: Ref[Worker]) -> str:
        self.host = host
        return await host.proxy.where()

    @call
    async def invite(self, guest: Ref[Worker]) -> None:
        self.guests.append(guest)

    @call
    async def places(self) -> list[str]:
        return [await ref.proxy.where() for ref in (self.host, *self.guests)]


@job
async def visit(worker: Ref[Worker]) -> tuple[str, Ref[Worker]]:
    return await worker.proxy.where(), worker


async def test_a_reference_by_name_is_stored_and_one_to_a_run_is_refused():
    advice = r"cannot be stored: store a reference by name, as node\.ref"
    async with SimCluster(3) as sim:
        run = await sim["a"].start(Worker(), name="worker")
        named = sim["a"].ref(Worker, "worker")
        with pytest.raises(UnsupportedPayload, match=rf"value\['to'\]\[0\]: .*{advice}"):
            await sim["a"].store("refs").put("key", {"to": [run]})
        with pytest.raises(UnsupportedPayload, match=advice):
            await sim["a"].jobs.enqueue(visit, run)

        await sim["a"].store("refs").put("key", Order(named, [], named.node))
        stored = (await sim["b"].store("refs").get("key")).reply_to
        assert (stored, await stored.proxy.where()) == (named, "a")
        sim["b"].jobs.work(visit)
        place, returned = await (await sim["c"].jobs.enqueue(visit, stored)).result()
        assert (place, await returned.proxy.where()) == ("a", "a")


async def test_a_proxy_and_a_stored_node_id_are_refused_with_advice_that_fits():
    async with SimCluster(1) as sim:
        node = sim["a"]
        ref = await node.start(Worker())
        with pytest.raises(UnsupportedPayload, match="only where an annotation names NodeId"):
            await node.store("refs").put("key", node.id)
        for proxy, advice in ((ref.proxy, "send the Ref itself"), (node.actors(Worker)["a"], "send the key")):
            with pytest.raises(UnsupportedPayload, match=advice):
                await ref.proxy.note(proxy)


async def test_an_actor_by_key_saves_a_reference_by_name_only():
    async with SimCluster(3) as sim:
        run = await sim["a"].start(Worker(), name="worker")
        named = sim["a"].ref(Worker, "worker")
        rooms = sim["b"].actors(Room, idle_timeout=1)
        await sim.settle(strict=True)
        assert await rooms["x"].set_host(named) == "a"
        await rooms["x"].invite(named)
        for refused in (rooms["x"].set_host, rooms["x"].invite):
            with pytest.raises(NotSaved, match="store a reference by name"):
                await refused(run)
        await asyncio.sleep(10)
        assert await rooms["x"].places() == ["a", "a"]


STORED_IN_0_5 = bytes.fromhex(
    "c7610192bc636c75737465726b69742e52656620286e6565647320302e352e302983a46e6f646594a161a13f0000a2746fa6776f726b65"
    "72a3636c73d926636c75737465726b69742e6163746f72732e67656e5f7365727665722e47656e536572766572"
)


@pytest.mark.stored
async def test_a_stored_reference_is_read_without_a_node_but_cannot_be_used():
    ref = decode(STORED_IN_0_5, "value", LazyCodec(lambda: codec_of(Ref[Worker])))
    assert (ref.name, ref.node.name) == ("worker", "a")
    assert encode_stored(decode(STORED_IN_0_5), "value") == STORED_IN_0_5
    with pytest.raises(UsageError, match=r"node\.ref"):
        ref.proxy.where()


async def test_an_invalid_reference_is_refused():
    with pytest.raises(PayloadError, match=r"\.to: expected str \| int"):
        decode(STORED_IN_0_5.replace(b"\xa6worker", b"\xc4\x05orker"))
