"""The errors and events that a sender sees in each situation that docs/evaluation/guarantees.md lists.

Each scenario sets up its situation and then sends. It raises the error that the sender got.
"""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest

from clusterkit import DeadLetter, GenServer, Ref, Refused, ServerDown, call, deadline
from clusterkit.core.actors.close_plan import Stage
from clusterkit.core.kernel.address import Address
from clusterkit.errors import ClusterError
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from tests.simulation.kernel.guarantees import LONG, Scenario, Scene, Server, app

CALLS = []
CASTS = []


def of_a_call(situation: str, error: str | None, executed: str = "", reason: str = "") -> Callable[[Scenario], None]:
    return lambda scenario: CALLS.append(pytest.param(scenario, error, executed, reason, id=situation))


def of_a_cast(situation: str, error: str | None, *events: str) -> Callable[[Scenario], None]:
    return lambda scenario: CASTS.append(pytest.param(scenario, error, set(events), id=situation))


# -- calls


@of_a_call("no node of that name is known", "NodeDown", "no", reason="unknown")
async def _(scene: Scene) -> None:
    await scene.ref("z").call(Server.hold)


@of_a_call("the node is down", "NodeDown", "no")
async def _(scene: Scene) -> None:
    scene.sim.crash("b", reset=True)
    await asyncio.sleep(10)
    await scene.ref().call(Server.hold)


async def stop_slowly(scene: Scene) -> None:
    """Let b stop its actors, and then stay open for a few seconds."""
    scene.sim["b"].close_plan.add(Stage.AFTER_PROGRAM, lambda: asyncio.sleep(3))
    await scene.beside(scene.sim.stop("b"))
    await asyncio.sleep(0.5)


@of_a_call("the node is closing", "NodeDown", "no", reason="leaving")
async def _(scene: Scene) -> None:
    await stop_slowly(scene)
    await scene.ref().call(Server.hold)


@of_a_call("the node restarted, and the Ref is of one process", "NodeDown", "no", reason="restarted")
async def _(scene: Scene) -> None:
    ref = await scene.process_there()
    await scene.sim.restart("b")
    await ref.call(Server.hold)


@of_a_call("no actor there has that name, or it has ended", "NoSuchServer", "no")
async def _(scene: Scene) -> None:
    with pytest.raises(ClusterError, match="nobody"):
        await scene.ref(name="nobody").call(Server.hold)
    ref = await scene.process_there()
    await scene.sim["b"].stop(Ref(scene.sim["b"].kernel, Server, Address(None, ref.address.to)))
    await ref.call(Server.hold)


@of_a_call("there is no handler for it", "NoSuchMethod", "no")
async def _(scene: Scene) -> None:
    await scene.ref().call("unheard of")


@of_a_call("the arguments do not fit the handler", "TypeError", "no")
async def _(scene: Scene) -> None:
    await scene.ref().proxy.hold(1, 2)  # type: ignore[call-arg]  # pyright: ignore


@of_a_call("an argument cannot be sent", "UnsupportedPayload", "no")
async def _(scene: Scene) -> None:
    await scene.ref().call("hold", object())


@of_a_call("the message is over the limit", "MessageTooLarge", "no")
async def _(scene: Scene) -> None:
    await scene.ref().call("hold", bytes(256 << 20))


@of_a_call("the mailbox is full", "MailboxFull", "no")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref(), waiting=2)
    await scene.ref().call(Server.hold)


@of_a_call("it was dropped from the mailbox for a newer one", "MailboxFull", "no")
async def _(scene: Scene) -> None:
    ref = scene.ref(name="drops")
    await scene.busy(ref)
    dropped = await scene.beside(ref.call(Server.hold))
    for _ in range(2):
        await scene.beside(ref.call(Server.hold))
    raise await dropped


@of_a_call("no room in a mailbox of this node that blocks, until the deadline", "MailboxFull", "no")
async def _(scene: Scene) -> None:
    ref = scene.ref("a", "blocks", timeout=LONG)
    await scene.busy(ref, waiting=2)
    await ref.with_(timeout=1).call(Server.hold)


@of_a_call("no room in the outbox until the deadline", "LinkFull", "no")
async def _(scene: Scene) -> None:
    await scene.no_connection()
    await scene.fill_outbox()
    await scene.ref(timeout=1).call(Server.hold, 1)


@of_a_call("the server waits for this very call", "CallCycle", "no")
async def _(scene: Scene) -> None:
    class Asks(GenServer):
        error: BaseException

        @call
        async def ask(self) -> str:
            try:
                await self.ref.call(Asks.ask)
            except ClusterError as error:
                self.error = error
            return "asked"

    actor = Asks()
    assert await (await scene.sim["a"].start(actor)).call(Asks.ask) == "asked"
    raise actor.error


@of_a_call("the handler raised", "ValueError")
async def _(scene: Scene) -> None:
    await scene.ref().call(Server.fail)


@of_a_call("the handler raised a `CallError` of a call that it made", "NodeDown", "maybe")
async def _(scene: Scene) -> None:
    await scene.ref().call(Server.call_on, "z")


@of_a_call("the handler returned what cannot be sent", "UnsupportedPayload", "maybe")
async def _(scene: Scene) -> None:
    await scene.ref().call(Server.give)


@of_a_call("the actor is being stopped, or ended before it took the call", "ServerDown", "no")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref(name="blocks"), seconds=2)
    await scene.beside(scene.sim["b"].stop("blocks"))
    with pytest.raises(ServerDown, match="stopping"):
        await scene.ref(name="blocks").call(Server.hold)
    await scene.busy(scene.ref(), seconds=2)
    waiting = await scene.beside(scene.ref().call(Server.hold))
    await scene.sim["b"].stop("server", drain=False)
    raise await waiting


@of_a_call("the actor ended, and the handler had begun", "ServerDown", "maybe")
async def _(scene: Scene) -> None:
    open_call = await scene.beside(scene.ref().call(Server.never))
    await scene.ref().call(Server.stop)
    await open_call


@of_a_call("the deadline had passed before it was sent", "CallTimeout", "no")
async def _(scene: Scene) -> None:
    with deadline(0):
        await scene.ref().call(Server.hold)


@of_a_call("the deadline passed, and it was still in the outbox", "CallTimeout", "no")
async def _(scene: Scene) -> None:
    await scene.no_connection()
    await scene.ref(timeout=1).call(Server.hold)


@of_a_call("the deadline passed, and it was in a mailbox of this node", "CallTimeout", "no")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref("a"))
    await scene.ref("a", timeout=1).call(Server.hold)


@of_a_call("the deadline passed, and it was written to another node", "CallTimeout", "maybe")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref())
    await scene.ref(timeout=1).call(Server.hold)


@of_a_call("the deadline passed, and the handler ran", "CallTimeout", "maybe")
async def _(scene: Scene) -> None:
    await scene.ref("a", timeout=1).call(Server.hold)


@of_a_call("the node died, or restarted, after it was written", "NodeDown", "maybe")
async def _(scene: Scene) -> None:
    waiting = await scene.beside(scene.ref(timeout=LONG).call(Server.hold))
    await scene.sim.restart("b")
    raise await waiting


@of_a_call("the connection broke, and another opened before the deadline", None)
async def _(scene: Scene) -> None:
    waiting = await scene.beside(scene.ref().call(Server.hold, 2))
    scene.sim.world.reset("a", "b")
    assert await waiting == "held"


@of_a_call("this node was closed", "UsageError")
async def _(scene: Scene) -> None:
    ref = scene.ref()
    await scene.sim.stop("a")
    await ref.call(Server.hold)


# -- casts


@of_a_cast("no node of that name is known", "NodeDown")
async def _(scene: Scene) -> None:
    await scene.ref("z").cast(Server.note)


@of_a_cast("no actor of this node has that name", "NoSuchServer")
async def _(scene: Scene) -> None:
    await scene.ref("a", "nobody").cast(Server.note)


@of_a_cast("no actor of the other node has that name", None, "Refused here", "dead letter here", "dead letter there")
async def _(scene: Scene) -> None:
    await asyncio.sleep(2)  # until the node is no longer starting
    await scene.ref(name="nobody").cast(Server.note)


@of_a_cast("the actor is being stopped, on this node", "ServerDown")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref("a"), seconds=2)
    await scene.beside(scene.sim["a"].stop("server"))
    await scene.ref("a").cast(Server.note)


@of_a_cast("the actor is being stopped, on another node", None, "Refused here", "dead letter there")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref(), seconds=2)
    await scene.beside(scene.sim["b"].stop("server"))
    await scene.ref().cast(Server.note)


@of_a_cast("the other node is closing, and the actor has ended", None, "Refused here", "dead letter there")
async def _(scene: Scene) -> None:
    await stop_slowly(scene)
    await scene.ref(name="drops").cast(Server.note)


@of_a_cast("the mailbox is full, on this node", "MailboxFull")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref("a"), waiting=2)
    await scene.ref("a").cast(Server.note)


@of_a_cast("the mailbox is full, on another node", "MailboxFull")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref(), waiting=2)
    await scene.ref().cast(Server.note)
    await asyncio.sleep(1)
    await scene.ref().cast(Server.note)


@of_a_cast("a mailbox that blocks is full, until the deadline", "MailboxFull")
async def _(scene: Scene) -> None:
    ref = scene.ref(name="blocks", timeout=1)
    await scene.busy(scene.ref(name="blocks", timeout=LONG))
    for _ in range(5_000):
        await ref.cast(Server.note)


@of_a_cast("no room in the outbox until the deadline", "LinkFull")
async def _(scene: Scene) -> None:
    await scene.no_connection()
    await scene.fill_outbox()
    await scene.ref(timeout=1).cast(Server.note)


@of_a_cast("no room in the outbox, and the node cannot be reached", "LinkFull")
async def _(scene: Scene) -> None:
    await scene.no_connection()
    await asyncio.sleep(20)
    await scene.fill_outbox()
    began = now()
    try:
        await scene.ref(timeout=LONG).cast(Server.note)
    finally:
        assert now() == began


@of_a_cast("there is no handler for it", None, "Refused here", "dead letter here", "dead letter there")
async def _(scene: Scene) -> None:
    await scene.ref().cast("unheard of")


@of_a_cast("the handler raised", None)
async def _(scene: Scene) -> None:
    async with scene.sim["a"].monitor(scene.ref()) as down:
        await scene.ref().cast(Server.stumble)
        assert (await down).reason == "ValueError: no"


@of_a_cast("the mailbox dropped it, by its `overflow`", None, "dead letter there")
async def _(scene: Scene) -> None:
    await scene.busy(scene.ref(name="drops"))
    for _ in range(3):
        await scene.ref(name="drops").cast(Server.note)


@of_a_cast("it was written, and the node restarted before it was acknowledged", None, "dead letter here, maybe")
async def _(scene: Scene) -> None:
    scene.sim.partition("a", "b")
    await scene.ref().cast(Server.note)
    await asyncio.sleep(0.1)
    scene.sim.crash("b")
    scene.sim.heal()
    await scene.sim.start("b")


@of_a_cast("it was queued for a name, and the node restarted", None)
async def _(scene: Scene) -> None:
    scene.sim.crash("b", reset=True)
    await asyncio.sleep(10)
    await scene.ref().cast(Server.note)
    await scene.sim.start("b")


@of_a_cast("it was queued for one instance, and the node restarted", None, "dead letter here")
async def _(scene: Scene) -> None:
    ref = await scene.process_there()
    scene.sim.crash("b", reset=True)
    await asyncio.sleep(10)
    await ref.cast(Server.note)
    await scene.sim.start("b")


# -- running the scenarios


async def play(scenario: Scenario) -> tuple[Exception | None, set[str]]:
    """Return the sender's result, and the events on both nodes."""
    events: set[str] = set()
    got: Exception | None = None
    async with SimCluster(2, app=app) as sim:
        for name, where in (("a", "here"), ("b", "there")):
            sim[name].on(DeadLetter, partial(_note_letter, events, where))
            sim[name].on(Refused, partial(_note_refusal, events, where))
        async with asyncio.TaskGroup() as group:
            scene = Scene(sim, group)
            try:
                await scenario(scene)
            except Exception as error:
                got = error
            await asyncio.sleep(1)
            told = set(events)  # what follows is the end of the scene
            scene.end()
    return got, told


def _note_letter(events: set[str], where: str, event: DeadLetter) -> None:
    if event.target != "reply":  # background calls are abandoned at the end
        events.add(f"dead letter {where}{', maybe' if event.executed == 'maybe' else ''}")


def _note_refusal(events: set[str], where: str, event: Refused) -> None:
    events.add(f"Refused {where}")


@pytest.mark.simulation(seed=7)
@pytest.mark.parametrize(("scenario", "error", "executed", "reason"), CALLS)
async def test_a_call_raises_the_documented_error(scenario, error, executed, reason):
    got, _ = await play(scenario)
    assert (got and type(got).__name__) == error
    assert getattr(got, "executed", "") == executed
    if reason:
        assert got.reason == reason


@pytest.mark.simulation(seed=7)
@pytest.mark.parametrize(("scenario", "error", "expected_events"), CASTS)
async def test_a_cast_raises_the_documented_error_and_emits_the_documented_events(scenario, error, expected_events):
    got, events = await play(scenario)
    assert (got and type(got).__name__) == error
    assert events == expected_events
