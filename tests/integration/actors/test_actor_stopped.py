"""How a node reports that an actor stopped: the log, `ActorStopped`, a counter, and withdrawal of its service."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

import pytest

from clusterkit import ActorStopped, Child, GenServer, Node, NoSuchServer, Ref, Stop, Supervisor, call, cast
from clusterkit.core.kernel.address import Address
from tests.conftest import NodeFactory, eventually


class Greeter(GenServer):
    def __init__(self, failure: Exception | None = None) -> None:
        self.failure = failure

    async def init(self) -> None:
        if self.failure is not None:
            raise self.failure

    @call
    async def hello(self) -> str:
        return "hello"

    @cast
    async def fail(self, text: str) -> None:
        raise ValueError(text)

    @cast
    async def end(self, reason: str) -> None:
        raise Stop(reason)


class Friend(GenServer):
    def __init__(self, other: str) -> None:
        self.other = other

    async def init(self) -> None:
        self.link(self.node.ref(Greeter, self.other))


class App(Supervisor):
    def __init__(self, intensity: int = 1, **child: Any) -> None:
        self.intensity, self.child = intensity, child

    def children(self) -> Sequence[Child[Any]]:
        return [Child(Greeter, name="greeter", **self.child)]


def heard(node: Node) -> list[ActorStopped]:
    stopped: list[ActorStopped] = []
    node.on(ActorStopped, stopped.append)
    return stopped


def found(node: Node) -> list[str]:
    return [f"{offer.module}/{offer.resource}" for offer in node.services.offers()]


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == "clusterkit.actors"]


async def test_an_unsupervised_crash_is_logged_emitted_and_counted_once(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start_node("a")
    stopped = heard(node)
    ref = await node.start(Greeter(), name="greeter")
    assert node.stats()["crashes"] == 0
    await ref.cast(Greeter.fail, "no such account")
    await eventually(lambda: len(stopped) == 1)
    [event], [record] = stopped, [each for each in caplog.records if each.name == "clusterkit.actors"]
    assert (event.name, event.kind, event.reason) == ("greeter", "Greeter", "ValueError: no such account")
    assert isinstance(event.error, ValueError)
    assert (event.restarted, event.crashed, event.fault) == (False, True, event.reason)
    assert record.getMessage() == (
        "actor greeter (Greeter) of a crashed: ValueError: no such account; "
        "it will not be restarted because it has no Supervisor"
    )
    assert record.levelno == logging.ERROR
    assert record.exc_info
    assert node.stats()["crashes"] == 1


async def test_a_requested_stop_is_not_a_crash(start_node: NodeFactory, caplog: pytest.LogCaptureFixture) -> None:
    node = await start_node("a")
    stopped = heard(node)
    await node.stop(await node.start(Greeter(), name="asked"))
    await (await node.start(Greeter())).cast(Greeter.end, "work is done")
    with pytest.raises(OSError, match="no disk"):  # the error goes to the caller of start, so it is not logged
        await node.start(Greeter(OSError("no disk")), name="unborn")
    await eventually(lambda: len(stopped) == 3)
    told = {event.name: (event.reason, event.crashed, event.restarted) for event in stopped}
    assert told == {
        "asked": ("normal", False, False),
        None: ("work is done", False, False),
        "unborn": ("OSError: no disk", False, False),
    }
    assert (node.stats()["crashes"], lines(caplog)) == (0, [])


async def test_a_supervisor_restart_and_giving_up_are_reported(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start_node("a")
    stopped = heard(node)
    await node.start(App(), name="app")
    greeter = node.ref(Greeter, "greeter")
    await greeter.cast(Greeter.fail, "first")
    await eventually(lambda: len(stopped) == 1)
    assert (stopped[0].restarted, stopped[0].crashed, node.stats()["crashes"]) == (True, True, 0)
    assert not any("no Supervisor" in line for line in lines(caplog))
    await greeter.cast(Greeter.fail, "second")
    await eventually(lambda: len(stopped) == 3)
    why = "it gave up after more than 1 restart in 5 s; the last crash was in greeter: ValueError: second"
    assert [(event.name, event.restarted, event.fault) for event in stopped[1:]] == [
        ("greeter", False, "ValueError: second"),
        ("app", False, why),
    ]
    assert node.stats()["crashes"] == 2
    assert "actor greeter (Greeter) of a is not restarted by its supervisor app: ValueError: second" in lines(caplog)
    assert lines(caplog)[-1].endswith("it will not be restarted because it has no Supervisor")


async def test_a_crash_stops_linked_actors_and_reports_them_as_crashed(start_node: NodeFactory) -> None:
    node = await start_node("a")
    stopped = heard(node)

    class Linked(Greeter):
        async def init(self) -> None:
            self.link(self.node.ref(Greeter, "greeter"))

    greeter = await node.start(Greeter(), name="greeter")
    await node.start(Linked(), name="linked")
    await greeter.cast(Greeter.fail, "boom")
    await eventually(lambda: len(stopped) == 2)
    assert {event.name: event.error is not None for event in stopped} == {"greeter": True, "linked": False}
    assert all(event.crashed for event in stopped)
    assert "greeter" in stopped[1].fault


# -- the actor's service


async def test_the_service_of_a_crashed_actor_is_withdrawn_until_it_runs_again(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    registration = await a.services.register("greeter", "greetings")  # before its actor runs
    await a.services.register("other", "things")
    everything = ["greeter/greetings", "other/things"]
    greeter = await a.start(Greeter(), name="greeter")
    await eventually(lambda: found(b) == everything)
    await greeter.cast(Greeter.fail, "boom")
    await eventually(lambda: found(a) == found(b) == ["other/things"])
    await registration.update(meta={"language": "en"})  # it is still registered, but not offered
    with pytest.raises(OSError, match="no disk"):
        await a.start(Greeter(OSError("no disk")), name="greeter")
    assert found(a) == ["other/things"]
    await a.start(Greeter(), name="greeter")
    await eventually(lambda: found(a) == found(b) == everything)
    assert b.services.resolve("greetings").meta == {"language": "en"}
    await registration.deregister()
    await eventually(lambda: found(b) == ["other/things"])


async def test_a_service_survives_a_restart_but_not_its_supervisor_giving_up(start_node: NodeFactory) -> None:
    node = await start_node("a")
    went: list[str] = []
    await node.start(App(), name="app")
    await node.services.register("greeter", "greetings")
    stopped = heard(node)
    node.on(ActorStopped, lambda event: went.append(",".join(found(node))))
    greeter = node.ref(Greeter, "greeter")
    for number in (1, 2):
        await greeter.cast(Greeter.fail, "boom")
        await eventually(lambda number=number: len(stopped) >= number)  # type: ignore[misc]
    await eventually(lambda: len(stopped) == 3)
    assert went == ["greeter/greetings", "", ""]


async def test_a_service_is_withdrawn_if_the_restart_of_its_actor_fails(start_node: NodeFactory) -> None:
    node = await start_node("a")
    failures = iter([None, OSError("first"), OSError("second")])

    class Unlucky(Supervisor):
        def children(self) -> Sequence[Child[Any]]:
            return [Child(lambda: Greeter(next(failures)), name="greeter")]

    async with node.monitor(await node.start(Unlucky(), name="app")) as down:
        await node.services.register("greeter", "greetings")
        await node.ref(Greeter, "greeter").cast(Greeter.fail, "boom")
        await down
    assert found(node) == []


async def test_a_service_stays_withdrawn_if_it_no_longer_fits_in_the_metadata(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start_node("a")
    await node.services.register("greeter", "greetings", meta={"text": "x" * 3_000})
    await node.stop(await node.start(Greeter(), name="greeter"))
    assert found(node) == []
    await node.services.register("other", "things", meta={"text": "x" * 3_000})
    ref = await node.start(Greeter(), name="greeter")
    await eventually(lambda: "'greeter' cannot be offered again" in caplog.text)
    assert found(node) == ["other/things"]
    assert await ref.call(Greeter.hello) == "hello"


async def test_the_failure_of_a_temporary_child_counts_as_a_crash(start_node: NodeFactory) -> None:
    node = await start_node("a")
    stopped = heard(node)
    await node.start(App(restart="temporary"), name="app")
    await node.ref(Greeter, "greeter").cast(Greeter.fail, "boom")
    await eventually(lambda: len(stopped) == 1)
    assert (stopped[0].crashed, stopped[0].restarted, node.stats()["crashes"]) == (True, False, 1)


async def test_actors_stopped_by_node_shutdown_do_not_count_as_crashes(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start_node("a")
    stopped = heard(node)
    await node.start(Greeter(), name="greeter")
    await node.services.register("greeter", "greetings")
    async with asyncio.timeout(30):
        await node.aclose()
    assert [event.crashed for event in stopped] == [False, False]  # the command server is the other
    assert not any("crashed" in line for line in lines(caplog))


async def test_linked_actors_log_nothing_when_their_node_closes(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start_node("a")
    await node.start(Greeter(), name="first")
    await node.start(Friend("first"), name="friend")
    await node.aclose()
    assert lines(caplog) == []


async def test_an_actor_stopped_by_a_linked_actor_logs_the_cause(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start_node("a")
    first = await node.start(Greeter(), name="first")
    await node.start(Friend("first"), name="friend")
    await first.cast(Greeter.end, "shutdown")
    await eventually(lambda: node.whereis("friend") is None)
    assert lines(caplog) == [
        "actor friend is stopping because the linked actor <Ref[Greeter] first on a> exited: shutdown"
    ]


async def test_calling_a_stopped_actor_says_it_has_ended_locally_and_remotely(start_node: NodeFactory) -> None:
    a, b = await start_node("a"), await start_node("b")
    await b.ring.meet(a.id.address)
    first = await a.start(Greeter())
    there = await b.start(Greeter())
    assert a._kernel is not None
    far = Ref(a._kernel, Greeter, Address(b.id, there.address.to))
    await a.stop(first)
    await b.stop(there)
    with pytest.raises(NoSuchServer, match=r"actor #\d+ of a has ended"):
        await first.call(Greeter.hello)
    with pytest.raises(NoSuchServer, match=r"actor #\d+ of b has ended"):
        await far.call(Greeter.hello)
