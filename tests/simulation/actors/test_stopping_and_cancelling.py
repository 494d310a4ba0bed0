"""Cancellation, the ways an actor stops, and the reasons that monitors report, as promised in docs/evaluation/guarantees.md."""

import asyncio

import pytest

from clusterkit import GenServer, Stop, call, cast
from clusterkit.testing import SimCluster
from tests.simulation.kernel.guarantees import LONG, Scenario, Scene


class Witness(GenServer):
    """Records which handlers began and how they ended."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    @call
    async def plain(self, name: str) -> None:
        await self.work(name)

    @call(cancellable=True)
    async def careful(self, name: str) -> None:
        await self.work(name)

    @call
    async def later(self, name: str) -> None:
        return self.defer(self.caller, self.work(name))

    @cast
    async def stumble(self) -> None:
        await self.work("stumble")
        raise ValueError("no such account")

    @cast
    async def stop(self) -> None:
        await self.work("stop")
        raise Stop("why")

    async def work(self, name: str) -> None:
        self.seen.append(f"{name} began")
        try:
            await asyncio.sleep(2)
        except asyncio.CancelledError:
            self.seen.append(f"{name} was cancelled")
            raise
        self.seen.append(f"{name} ended")

    async def terminate(self, reason: object) -> None:
        self.seen.append(f"terminate: {reason!r}")


async def give_up(on: str, running: str, waiting: str | None = None) -> list[str]:
    """Run one call with another queued, cancel the queued one (or else the running one), and return the actor's log."""
    async with SimCluster(2) as sim:
        actor = Witness()
        await sim["b"].start(actor, name="witness")
        ref = sim[on].ref(Witness, "witness", on="b")
        calls = [asyncio.ensure_future(ref.call(name, name)) for name in (running, waiting) if name]
        await asyncio.sleep(1)
        calls[-1].cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(5)
        return list(actor.seen)


@pytest.mark.simulation(seed=7)
@pytest.mark.parametrize("on", ["a", "b"])
async def test_a_request_is_dropped_or_cancelled_as_documented_when_its_caller_gives_up(on: str) -> None:
    assert await give_up(on, "plain", "careful") == ["plain began", "plain ended"]
    for name in ("careful", "later"):
        assert await give_up(on, name) == [f"{name} began", f"{name} was cancelled"]
    assert await give_up(on, "plain") == ["plain began", "plain ended"]


ENDS: dict[str, Scenario] = {
    "drain": lambda scene: scene.sim["b"].stop("witness"),
    "no drain": lambda scene: scene.sim["b"].stop("witness", drain=False),
    "error in a cast": lambda scene: asyncio.sleep(6),
    "timeout": lambda scene: scene.sim["b"].stop("witness", timeout=1),
}


@pytest.mark.simulation(seed=7)
@pytest.mark.parametrize("how", ENDS)
async def test_each_way_of_stopping_an_actor_has_the_documented_effects(how: str) -> None:
    end, cast_first = ENDS[how], "stumble" if how == "error in a cast" else ""
    async with SimCluster(2) as sim, asyncio.TaskGroup() as group:
        actor, scene = Witness(), Scene(sim, group)
        await sim["b"].start(actor, name="witness")
        ref = sim["a"].ref(Witness, "witness", on="b").with_(timeout=LONG)
        if cast_first:
            await ref.cast(cast_first)
        else:
            await scene.beside(ref.call(Witness.plain, "first"))
        waiting = await scene.beside(ref.call(Witness.plain, "second"))
        await end(scene)
        outcome = await waiting
    first = cast_first or "first"
    assert (f"{first} ended" in actor.seen) == (how != "timeout")
    assert (f"{first} was cancelled" in actor.seen) == (how == "timeout")
    assert ("second ended" in actor.seen) == (how == "drain")
    assert (outcome is None) == (how == "drain")
    if outcome is not None:
        assert (type(outcome).__name__, outcome.executed) == ("ServerDown", "no")
    assert any("terminate" in each for each in actor.seen) == (how != "timeout")
    assert ("terminate: ValueError('no such account')" in actor.seen) == (how == "error in a cast")


REASONS: dict[str, Scenario] = {
    '"normal", "shutdown"': lambda scene: scene.sim["b"].stop("witness"),
    "what was given": lambda scene: scene.sim["b"].stop("witness", "why"),
    '"ValueError: text"': lambda scene: scene.ref(name="witness").cast("stumble"),
    '"killed"': lambda scene: scene.sim["b"].stop("witness", timeout=0.1),
    '"noproc"': lambda scene: asyncio.sleep(0),
    '"noconnection"': lambda scene: scene.sim.restart("b"),
}
TOLD = ("normal", "why", "ValueError: no such account", "killed", "noproc", "noconnection")


@pytest.mark.simulation(seed=7)
@pytest.mark.parametrize(("reason", "told"), list(zip(REASONS, TOLD, strict=True)))
async def test_a_monitor_receives_the_documented_reason(reason: str, told: str) -> None:
    async with SimCluster(2) as sim, asyncio.TaskGroup() as group:
        scene = Scene(sim, group)
        await sim["b"].start(Witness(), name="witness")
        ref = scene.ref(name="nobody" if told == "noproc" else "witness")
        if told == "killed":
            await scene.beside(scene.ref(name="witness").call("plain", "first"))
        async with sim["a"].monitor(ref) as down:
            await asyncio.sleep(0.1)
            await REASONS[reason](scene)
            assert (await down).reason == told
        scene.end()
