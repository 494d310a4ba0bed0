"""Clients of three Portals of a ring, whose members crash in turn: no write is lost or done twice, no watch has a gap."""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

from clusterkit import Config, KeyDeleted, KeyPut, Node, Synced
from clusterkit.errors import Conflict
from clusterkit.portal import Portal, PortalClient
from clusterkit.runtime import now, rng
from clusterkit.testing import SimCluster, simulate
from clusterkit.testing.path import Conditions
from clusterkit.testing.sim_cluster import Crashed

SEEDS = 2
CONFIG = Config(call_timeout=3.0, watchdog=None)
TIMEOUT = 60.0  # seconds in which each operation must end, whatever fails
LISTEN = "0.0.0.0:7777"


@dataclass(slots=True)
class Evidence:
    """What the clients did and saw."""

    counted: int = 0
    """Acknowledged steps of a counter, by all clients."""
    written: dict[str, str] = field(default_factory=dict)
    """What the keys have."""
    view: dict[str, str] = field(default_factory=dict)
    """What a watcher has put together."""
    synced: int = 0
    wrong: list[str] = field(default_factory=list)
    is_over: bool = False


async def serve(sim: SimCluster, name: str) -> None:
    """Run a Portal on a node, until that crashes."""

    async def run(node: Node) -> None:
        async with Portal(node.store("portal"), LISTEN, network=sim.world.network(name)):
            await asyncio.get_running_loop().create_future()

    with suppress(Crashed):
        await sim.run(name, run(sim[name]))


async def count(evidence: Evidence, client: PortalClient) -> None:
    """Count up with versions: a step that is done twice or lost would show in the sum."""
    while not evidence.is_over:
        item = await client.get("n")
        try:
            await client.set("n", str(int(item.value) + 1 if item else 1), version=item.version if item else "")
        except Conflict:
            continue
        evidence.counted += 1
        await asyncio.sleep(rng("counter").random() / 4)


async def write(evidence: Evidence, client: PortalClient, key: str) -> None:
    """Write and delete a key."""
    number, chance = 0, rng(f"writer {key}")
    while not evidence.is_over:
        number += 1
        if chance.random() < 0.3:
            await client.delete(key)
            evidence.written.pop(key, None)
        else:
            await client.set(key, str(number))
            evidence.written[key] = str(number)
        await asyncio.sleep(chance.random())


async def watch(evidence: Evidence, client: PortalClient) -> None:
    """Build the state of the store from a watch."""
    async with client.watch("k") as changes:
        async for change in changes:
            match change:
                case KeyPut(key, value):
                    if int(value) < int(evidence.view.get(key, 0)):
                        evidence.wrong.append(f"a watch went back from {evidence.view[key]} to {value} in {key}")
                    evidence.view[key] = value
                case KeyDeleted(key):
                    if evidence.view.pop(key, None) is None:
                        evidence.wrong.append(f"{key} was deleted twice")
                case Synced():
                    evidence.synced += 1


async def crash(sim: SimCluster, serving: list[asyncio.Task[None]]) -> None:
    """Crash members in turn, once the others have all copies."""
    chance = rng("faults")
    for name in chance.sample(sim.names, 3):
        while not (await next(node for node in sim.running).store.status()).can_stop:
            await asyncio.sleep(0.1)
        await asyncio.sleep(2 * chance.random())
        sim.crash(name, reset=chance.random() < 0.7)
        await asyncio.sleep(6 * chance.random())
        await sim.start(name)
        serving.append(asyncio.ensure_future(serve(sim, name)))


async def portals_under_faults() -> Evidence:
    """Let clients work while each Portal crashes once."""
    evidence = Evidence()
    async with SimCluster(3, config=CONFIG, conditions=Conditions(0.001, 0.001)) as sim:
        serving = [asyncio.ensure_future(serve(sim, name)) for name in sim.names]
        addresses = [f"{sim.world.network(name).host}:7777" for name in sim.names]
        async with PortalClient(*addresses, timeout=TIMEOUT, network=sim.world.network("client")) as client:
            work = [
                count(evidence, client),
                count(evidence, client),
                *(write(evidence, client, f"k{n}") for n in range(4)),
            ]
            working = [asyncio.ensure_future(each) for each in work]
            watching = asyncio.ensure_future(watch(evidence, client))
            await crash(sim, serving)
            evidence.is_over = True
            await asyncio.gather(*working)
            deadline = now() + TIMEOUT
            while now() < deadline and evidence.view != evidence.written:
                await asyncio.sleep(0.1)
            if evidence.view != evidence.written:
                evidence.wrong.append(f"a watch sees {evidence.view}, not {evidence.written}")
            item = await client.get("n")
            if item is None or int(item.value) != evidence.counted:
                evidence.wrong.append(f"{evidence.counted} steps gave {item}")
            if evidence.counted < 20:
                evidence.wrong.append(f"only {evidence.counted} steps")
            if watching.done() or evidence.synced != 1:
                evidence.wrong.append(f"{watching} was synced {evidence.synced} times")
            watching.cancel()
            await asyncio.wait([watching])
        for each in serving:
            each.cancel()
        await asyncio.wait(serving)
    return evidence


@pytest.fixture(autouse=True)
def few_words(caplog: pytest.LogCaptureFixture) -> None:
    """Silence the log, because dozens of members fail here."""
    caplog.set_level(logging.CRITICAL, logger="clusterkit")


def broken_under(seeds: Iterable[int]) -> dict[int, list[str]]:
    """The seeds under which something went wrong."""
    return {seed: found for seed in seeds if (found := simulate(portals_under_faults, seed=seed).wrong)}


@pytest.mark.slow
def test_clients_continue_when_any_portal_dies() -> None:
    assert broken_under(range(SEEDS)) == {}


@pytest.mark.long
@pytest.mark.repeats("test_clients_continue_when_any_portal_dies")
@pytest.mark.timeout(3600)
def test_clients_continue_when_any_portal_dies_for_hundreds_of_seeds() -> None:
    assert broken_under(range(300)) == {}
