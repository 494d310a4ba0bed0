"""A member forwards a client's ordinary call without a task. The call behaves like every other request."""

import asyncio
from random import Random

import pytest

from clusterkit import (
    CallTimeout,
    GenServer,
    Mailbox,
    MailboxFull,
    NodeDown,
    NoSuchServer,
    ProtocolError,
    call,
    cast,
    connect,
)
from clusterkit.core.values.payload import encode
from clusterkit.node.client import connector
from clusterkit.node.client.gateway import Gateway
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = [pytest.mark.simulation, pytest.mark.quick]
here_and_there = pytest.mark.parametrize("on", ["a", "b"])


class Desk(GenServer):
    def __init__(self):
        self.seen = []

    @call
    async def write(self, number: int, seconds: float = 0) -> int:
        self.seen.append(number)
        if seconds:
            await asyncio.sleep(seconds)
        return number

    @cast
    async def note(self, number: int) -> None:
        self.seen.append(number)


@pytest.fixture
async def sim():
    async with SimCluster("ab") as sim:
        yield sim


@pytest.fixture
async def client(sim):
    async with client_of(sim) as client:
        yield client


def client_of(sim):
    return connect([sim.address("a")], cookie=COOKIE, network=sim.world.network("script"))


async def start(sim, client, on, cls=Desk):
    await sim[on].start(desk := cls(), name="desk")
    return desk, client.ref(cls, "desk", on=on).proxy


def held(node):
    return [(len(client.requests), client.request_bytes) for client in node._gateway._clients.values()]


@here_and_there
async def test_an_ordinary_call_has_no_task_on_the_member(sim, client, on):
    desk, proxy = await start(sim, client, on)
    calls = asyncio.gather(*(proxy.write(number, 0.1) for number in range(20)))
    await asyncio.sleep(0.05)
    assert (len(sim["a"]._gateway._tasks), held(sim["a"])[0][0]) == (0, 20)
    assert await calls == desk.seen == list(range(20))
    assert held(sim["a"]) == [(0, 0)]


@here_and_there
async def test_a_call_does_not_pass_an_earlier_request(sim, client, on):
    desk, proxy = await start(sim, client, on)
    await asyncio.gather(*((proxy.write if number % 3 else proxy.note)(number) for number in range(60)))
    assert desk.seen == list(range(60))


@here_and_there
@pytest.mark.parametrize("overflow", ["reject", "drop_oldest", "block"])
async def test_bursts_are_handled_and_answered_as_if_each_call_had_a_task(on, overflow, monkeypatch):
    async def outcome():
        chance, ended = Random(0), []

        async def send(number, method, *arguments):
            try:
                ended.append((number, await method(number, *arguments)))
            except MailboxFull:
                ended.append((number, "full"))

        async with SimCluster("ab") as sim, client_of(sim) as client:
            small = type("Small", (Desk,), {"mailbox": Mailbox(2, overflow=overflow)})
            desk, proxy = await start(sim, client, on, small)
            kinds = [(proxy.write,)] * 4 + [(proxy.write, 0.01), (proxy.note,)]
            if (on, overflow) == ("b", "reject"):
                kinds.pop()  # whether a cast to a full remote mailbox raises depends on the network's random delays
            for _ in range(20):
                await asyncio.gather(*(send(number, *chance.choice(kinds)) for number in range(8)))
                await asyncio.sleep(1)
        return desk.seen, ended

    forwarded = await outcome()
    monkeypatch.setattr(Gateway, "_take", take_with_a_task)
    assert forwarded == await outcome()


def take_with_a_task(gateway, request, woken, take=Gateway._take):
    take(gateway, request, woken)
    gateway._start_tasks(gateway._clients[request.link])


@pytest.mark.parametrize("overflow", ["reject", "drop_newest", "block"])
async def test_a_burst_does_not_overflow_the_small_mailbox_of_a_quick_actor(sim, client, overflow):
    desk, proxy = await start(sim, client, "a", type("Small", (Desk,), {"mailbox": Mailbox(2, overflow=overflow)}))
    assert await asyncio.gather(*map(proxy.write, range(40))) == desk.seen == list(range(40))


async def test_calls_wait_for_a_blocking_mailbox_in_their_order(sim, client):
    desk, proxy = await start(sim, client, "a", type("Small", (Desk,), {"mailbox": Mailbox(2, overflow="block")}))
    assert await asyncio.gather(*(proxy.write(number, 0.01) for number in range(10))) == desk.seen == list(range(10))
    assert held(sim["a"]) == [(0, 0)]


@here_and_there
async def test_the_member_counts_each_failure_once(sim, client, on, monkeypatch):
    _, proxy = await start(sim, client, on)
    failures = []
    monkeypatch.setattr(type(sim["a"].kernel.telemetry.call_failures), "add", lambda *seen: failures.append(seen[1:]))
    with pytest.raises(NoSuchServer):
        await client.ref(Desk, "nobody", on=on).proxy.write(1)
    with pytest.raises(CallTimeout):
        await proxy.write(1, 60)
    assert [(to, type(error)) for to, error in failures] == [("nobody", NoSuchServer), ("desk", CallTimeout)]
    assert held(sim["a"]) == [(0, 0)]


async def test_a_request_with_a_task_is_cancelled_when_its_client_no_longer_waits(sim, client):
    _, proxy = await start(sim, client, "a")
    await proxy.write(0)
    longer_than_the_request = (60, None, "desk", "write", encode([1, 30]), encode({}))
    with pytest.raises(CallTimeout):
        await client._parts.kernel.connector.connection.request("call", longer_than_the_request, 1)
    await asyncio.sleep(0.1)
    assert held(sim["a"]) == [(0, 0)]


async def test_an_invalid_call_fails_alone(sim, client):
    _, proxy = await start(sim, client, "a")
    with pytest.raises(ProtocolError):
        await client._parts.kernel.connector.request("call", None, "desk", 7, encode([1]), encode({}))
    assert await proxy.write(1) == 1


@here_and_there
async def test_the_queued_calls_of_a_client_that_is_gone_are_withdrawn(sim, client, on):
    desk, proxy = await start(sim, client, on)
    calls = asyncio.gather(*(proxy.write(number, 1) for number in range(3)), return_exceptions=True)
    await asyncio.sleep(0.1)
    client._parts.kernel.connector.connection.abort()
    assert {type(error) for error in await calls} == {NodeDown}
    await asyncio.sleep(5)
    assert desk.seen == [0]


async def test_a_member_that_stops_waits_for_its_forwarded_calls_and_no_longer(sim, client):
    _, proxy = await start(sim, client, "b")
    calls = asyncio.gather(*(proxy.write(number, 0.1) for number in range(3)))
    await asyncio.sleep(0.05)
    began = sim.loop.time()
    await sim["a"].aclose()
    assert (await calls, round(sim.loop.time() - began)) == ([0, 1, 2], 0)


async def test_requests_that_give_up_while_they_wait_leave_every_place_free(sim, monkeypatch):
    monkeypatch.setattr(connector, "_MAX_REQUESTS", 2)
    async with client_of(sim) as client:
        desk, proxy = await start(sim, client, "a")

        async def cancel_the_next_as_it_gets_its_place():
            await proxy.write(0, 1)
            tasks[2].cancel()

        hasty = client.ref(Desk, "desk").with_(timeout=0.5).proxy
        steps = [cancel_the_next_as_it_gets_its_place(), proxy.write(1, 1), proxy.write(2), hasty.write(3)]
        tasks = [asyncio.ensure_future(step) for step in (*steps, proxy.write(4), proxy.write(5))]
        await asyncio.sleep(0.1)
        tasks[4].cancel()
        await asyncio.wait(tasks)
        assert type(tasks[3].exception()) is CallTimeout
        assert (desk.seen, client._parts.kernel.connector._places) == ([0, 1, 5], 2)
