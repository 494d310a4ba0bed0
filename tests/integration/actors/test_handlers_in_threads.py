"""Handlers that block run in threads: one message at a time, and everything else as for an ``async def``."""

import asyncio
import contextvars
import threading
import time
from typing import Any

import pytest

from clusterkit import (
    CallCycle,
    CallTimeout,
    GenServer,
    NoSuchServer,
    ServerDown,
    Stop,
    UsageError,
    call,
    cast,
    on,
    on_loop,
)
from tests.conftest import NodeFactory, eventually


class Audit(GenServer):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @call
    async def note(self, text: str) -> int:
        self.notes.append(text)
        return len(self.notes)

    @call
    async def hang(self) -> None:
        await asyncio.Event().wait()


class Press(GenServer):
    """Prints slowly, with a library that blocks."""

    def __init__(self, audit: Any = None) -> None:
        self.audit = audit
        self.busy = 0
        self.threads: set[int] = set()
        self.gate = threading.Event()
        self.after = threading.Event()
        self.seen: list[str] = []
        self.tags: list[object] = []

    @call(thread=True)
    def print(self, text: str, /, *, copies: int = 1) -> str:
        self.threads.add(threading.get_ident())
        self.busy += 1
        assert self.busy == 1
        time.sleep(0.005)
        self.busy -= 1
        self.seen.append(text)
        return text * copies

    @call
    async def count(self) -> int:
        assert not self.busy
        return len(self.seen)

    @call(thread=True)
    def fail(self) -> None:
        raise StopIteration("out of paper")

    @call(thread=True)
    def leave(self) -> None:
        raise Stop("normal", reply="bye")

    @call(thread=True)
    def who(self) -> str:
        return f"{self.caller.peer.name} asks {self.ref.node.name}/{self.node.id.name}"

    @call(thread=True)
    def ask(self, text: str) -> int:
        on_loop(lambda: self.send_after(0, "later"))
        first: int = on_loop(self.audit.call(Audit.note, text))
        second: int = on_loop(lambda: self.audit.call(Audit.note, text))
        return first + second

    @call(thread=True)
    def ask_and_return(self, text: str) -> Any:
        return self.audit.call(Audit.note, text)

    @call(thread=True)
    def remind(self) -> None:
        self.send_after(0, "from the thread")

    @call(thread=True)
    def ask_self(self) -> int:
        return on_loop(self.ref.call(Press.count))

    @call(thread=True)
    def ask_and_hang(self) -> None:
        on_loop(self.audit.call(Audit.hang))

    @call(thread=True)
    def wait(self) -> str:
        self.seen.append("waits")
        self.gate.wait(60)
        try:
            on_loop(self.audit.call(Audit.note, "too late"))
        except asyncio.CancelledError:
            self.seen.append("cancelled")
        self.after.set()
        return "done"

    async def handle_info(self, info: Any) -> None:
        self.tags.append(info.tag)


async def press(start_node: NodeFactory, **policy: Any) -> tuple[Any, Any, Press, Audit]:
    node = await start_node("a")
    audit = Audit()
    actor = Press(await node.start(audit))
    return node, await node.start(actor, name="press"), actor, audit


async def test_thread_handlers_run_off_the_event_loop_one_message_at_a_time(start_node: NodeFactory) -> None:
    _, ref, actor, _ = await press(start_node)
    calls = [ref.call(Press.print, str(number), copies=2) for number in range(20)]
    counts = [ref.call(Press.count) for _ in range(3)]
    answers = await asyncio.gather(*calls, *counts)
    assert answers == [str(number) * 2 for number in range(20)] + [20] * 3
    assert threading.get_ident() not in actor.threads


async def test_thread_handlers_support_errors_argument_checks_and_stop(start_node: NodeFactory) -> None:
    _, ref, _, _ = await press(start_node)
    with pytest.raises(RuntimeError, match="StopIteration"):
        await ref.call(Press.fail)
    with pytest.raises(TypeError, match="missing 1 required positional argument: 'text'"):
        await ref.call("print")
    assert await ref.call(Press.leave) == "bye"
    with pytest.raises(NoSuchServer):
        await ref.call(Press.count)


async def test_a_thread_handler_can_use_self_and_call_actors_through_on_loop(start_node: NodeFactory) -> None:
    _, ref, actor, audit = await press(start_node)
    b = await start_node("b", seeds=(actor.node,))
    assert await b.ref(Press, "press", on="a").call(Press.who) == "b asks a/a"
    assert await ref.call(Press.ask, "one") == 1 + 2
    assert await ref.call(Press.ask_and_return, "two") == 3
    assert audit.notes == ["one", "one", "two"]
    await eventually(lambda: actor.tags == ["later"])


async def test_loop_only_methods_raise_a_usage_error_in_a_thread(start_node: NodeFactory) -> None:
    _, ref, _, _ = await press(start_node)
    with pytest.raises(UsageError, match=r"use on_loop\(lambda"):
        await ref.call(Press.remind)


async def test_a_call_from_the_thread_has_the_deadline_and_the_chain_of_its_handler(start_node: NodeFactory) -> None:
    _, ref, _, _ = await press(start_node)
    with pytest.raises(CallCycle):
        await ref.call(Press.ask_self)
    with pytest.raises(CallTimeout):
        await ref.with_(timeout=0.05).call(Press.ask_and_hang)
    assert await ref.call(Press.count) == 0  # the actor is not blocked for the default timeout of five seconds


async def test_an_actor_waits_for_its_thread_when_it_is_stopped(start_node: NodeFactory) -> None:
    node, ref, actor, _ = await press(start_node)
    waiting = asyncio.create_task(ref.call(Press.wait))
    await eventually(lambda: actor.seen)
    stopping = asyncio.create_task(node.stop(ref, timeout=60))
    await asyncio.sleep(0.01)
    assert not stopping.done()
    actor.gate.set()
    await stopping
    assert await waiting == "done"


async def test_after_the_stop_timeout_the_actor_ends_and_its_thread_keeps_running(
    start_node: NodeFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node, ref, actor, audit = await press(start_node)
    waiting = asyncio.create_task(ref.call(Press.wait))
    await eventually(lambda: actor.seen)
    await node.stop(ref, timeout=0.01)
    with pytest.raises(ServerDown):
        await waiting
    assert "Press.wait was cancelled; its thread keeps running" in caplog.text
    actor.gate.set()
    await eventually(actor.after.is_set)
    assert (actor.seen, audit.notes) == (["waits", "cancelled"], [])


async def test_a_thread_handler_called_directly_sees_context_variables_in_its_thread() -> None:
    word = contextvars.ContextVar("word", default="none")

    class Plain(GenServer):
        @call(thread=True)
        def said(self) -> tuple[str, bool]:
            return word.get(), threading.get_ident() != thread_of_loop

    thread_of_loop = threading.get_ident()
    word.set("hello")
    assert await Plain().said() == ("hello", True)


async def test_on_loop_raises_outside_a_thread_handler() -> None:
    async def nothing() -> None: ...

    with pytest.raises(UsageError, match="use `await`"):
        on_loop(nothing())
    with pytest.raises(UsageError, match="thread=True"):
        await asyncio.to_thread(on_loop, nothing())


class Notes(GenServer):
    """All kinds of handlers, and one that is overridden."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.threads: set[int] = set()

    def _note(self, what: Any) -> None:
        self.seen.append(what)
        self.threads.add(threading.get_ident())

    @cast(thread=True)
    def write(self, what: str) -> None:
        self._note(what)

    @on("written", thread=True)
    def written(self, data: Any, frm: Any) -> list[Any]:
        self._note((data, frm.peer.name))
        return self.seen

    @call(thread=True, concurrent=True, timeout=30)
    def meet(self, barrier: threading.Barrier) -> int:
        return barrier.wait(30)

    @call(thread=True)
    def read(self) -> int:
        return len(self.seen)

    @call
    async def read_twice(self) -> int:
        return await self.read() + await self.read()


class QuickNotes(Notes):
    async def read(self) -> int:
        return 100 + await super().read()


async def test_casts_and_events_run_in_threads_too(start_node: NodeFactory) -> None:
    node = await start_node("a")
    notes = Notes()
    ref = await node.start(notes)
    await ref.cast(Notes.write, "one")
    assert await ref.call("written", 2) == ["one", (2, "a")]
    assert await ref.call(Notes.read_twice) == 4
    assert await ref.proxy.read() == 2
    assert threading.get_ident() not in notes.threads
    assert await (await node.start(QuickNotes())).call(Notes.read) == 100


async def test_concurrent_handlers_are_in_several_threads_at_once(start_node: NodeFactory) -> None:
    ref = await (await start_node("a")).start(Notes())
    barrier = threading.Barrier(3)
    assert sorted(await asyncio.gather(*(ref.call(Notes.meet, barrier) for _ in range(3)))) == [0, 1, 2]


def test_invalid_thread_handlers_are_rejected_by_the_decorator() -> None:
    async def runs_on_the_loop(self: Any, data: Any) -> None: ...
    def blocks(self: Any, data: Any) -> None: ...

    for decorate in (call(thread=True), cast(thread=True), on("event", thread=True)):
        with pytest.raises(TypeError, match=r"runs_on_the_loop must be a plain `def`"):
            decorate(runs_on_the_loop)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="a thread cannot be cancelled"):
        call(thread=True, cancellable=True)  # type: ignore[call-overload]
    for decorate in (call, cast):
        with pytest.raises(TypeError, match=r"must be `async def`.*\(thread=True\) runs a plain `def` in a thread"):
            decorate(blocks)  # type: ignore[type-var]
