"""Draws an actor class: the steps of its handlers, how they answer, how it keeps its state, and what else runs in it.

Each run of a handler has a number, and marks all that it changes with ``request/run/serial``: fields, alarms and jobs.
"""

import asyncio
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import count
from typing import ClassVar, NamedTuple

from clusterkit import GenServer, NoReply, OperationError, Stop, call, cast, job, on_loop, register_type

STEPS = Counter(write=3, nap=2, slow=1, save=1, alarm=1, job=1, publish=1, task=1, other=1, refuse=2, crash=1)
STYLES = Counter(plain=3, defer=2, by_task=1, by_timer=1, by_alarm=1, stop=1)
RESULT_SIZES = 0, 0, 0, 0, 300, 300, 5_000, 5_000, 50_000, 70_000


class Refused(Exception):
    """Its argument is the run."""


class Fatal(Exception):
    """It crashes the actor."""


@dataclass
class Marks:
    marks: list[str] = field(default_factory=list)


class RegisteredMarks:
    def __init__(self, text=""):
        self.marks = text.split()


register_type(RegisteredMarks, pack=lambda book: " ".join(book.marks), unpack=RegisteredMarks)


@job
async def note_mark(mark: str) -> None:
    """No worker runs it, because the check reads the queue."""


class Audit(GenServer):
    seen: list[str]

    @call
    async def add(self, name: str) -> None:
        self.seen.append(name)

    @call
    async def read(self) -> list[str]:
        return self.seen


class Handler(NamedTuple):
    style: str
    steps: list[str]
    cut: int
    """How many steps run before a later reply takes over."""
    size: int


class Program:
    """The drawn choices, and a record of what its actors have done."""

    def __init__(self, chance, has_threads):
        self.chance = chance
        self.pace = 0.03 if has_threads else 1  # threads need real time
        self.options = {"save": chance.choice(("before", "after")), "idle_timeout": chance.choice((0.05, 1, 120))}
        self.base = chance.choice((Serial, Concurrent))
        self.form = chance.choice((list[str], Marks, RegisteredMarks))
        self.init = chance.choice((None, None, None, "task", "alarm", "field"))
        styles = STYLES + Counter(thread=9 * has_threads)
        self.handlers = {f"m{number}": self._draw_handler(styles) for number in range(chance.randint(1, 3))}
        self.may_fail = True
        self.numbers = count(1)
        self.request_of = {}  # by run
        self.marks_of = defaultdict(set)  # by run: those that its answer confirms
        self.audited = set()  # the inner calls that have returned
        self.perhaps_taken = set()

    def _draw_handler(self, styles):
        chance = self.chance
        steps = chance.choices([*STEPS.elements()], k=chance.randint(1, 4))
        steps.insert(chance.randint(0, len(steps)), "write")
        style = chance.choice([*styles.elements()])
        return Handler(style, steps, chance.randint(0, len(steps)), chance.choice(RESULT_SIZES))

    def __str__(self):
        return f"{self.base.__name__}, {self.form}, init={self.init}, {self.options}, {self.handlers}"

    def has(self, step):
        return any(step in handler.steps for handler in self.handlers.values())

    def class_of(self, release):
        """Each release renames the class, adds a field and drops the previous one, perhaps with `migrate`."""
        body = {name: _method(name, handler) for name, handler in self.handlers.items()}
        body["__annotations__"] = {"book": self.form, f"extra{release}": int}
        body["__init__"] = lambda actor: setattr(actor, "book", self.form())
        if release % 2:
            body["migrate"] = lambda _, old: {name: old[name] for name in ("book", "ticks") if name in old}
        return type(f"Drawn{release}", (self.base,), body | {"__module__": __name__, "_program": self})


class Serial(GenServer):
    crash_on = (Fatal,)
    others: ClassVar = "read", "drain", "close", "poke"
    ticks: int
    _is_deleted = False

    async def init(self):
        self._waiting = {}
        match self._program.init:
            case "task":
                self.create_task(self._tick())
            case "alarm":
                self.set_alarm("daily", every=86_400)
            case "field":
                self.ticks = self.ticks or 1

    async def _tick(self):
        for _ in range(20):
            await asyncio.sleep(0.2)
            self.ticks += 1

    # -- the steps of the drawn handlers

    def _marks(self):
        return getattr(self.book, "marks", self.book)

    def _begin(self, request):
        self._program.request_of[run := next(self._program.numbers)] = request
        return run

    def _mark(self, run, *, is_confirmed=True):
        mark = f"{self._program.request_of[run]}/{run}/{next(self._program.numbers)}"
        if is_confirmed and not self._is_deleted:
            self._program.marks_of[run].add(mark)
        return mark

    async def _step(self, step, run=0, position=0):
        program, chance = self._program, self._program.chance
        if step == "write":
            self._marks().append(self._mark(run))
        elif step in ("nap", "slow"):
            await asyncio.sleep(
                program.pace * chance.choice((0, 0.003, 0.03) if step == "nap" else (0.1, 0.1, 0.7, 2.5))
            )
        elif step == "save":
            await self.save_state()
        elif step == "alarm" and not self._is_deleted:
            self.set_alarm(self._mark(run), delay=chance.choice((0, 0.02, 1)))
        elif step == "job":
            self.enqueue_after_save(note_mark, self._mark(run))
        elif step == "publish":
            await self.node.topic("news").publish(run)
        elif step == "task" and program.marks_of[run]:  # before a change, it could run twice, as the guide says
            self.create_task(self._write_later(run))
        elif step == "other":
            await self._audit(run, f"{program.request_of[run]}.{position}")
        elif step == "refuse" and program.may_fail and chance.random() < 0.3:
            raise Refused(run)
        elif step == "crash" and program.may_fail and chance.random() < 0.05:
            raise Fatal

    async def _write_later(self, run):
        await asyncio.sleep(0.05)
        self._marks().append(self._mark(run, is_confirmed=False))

    async def _audit(self, run, name):
        try:
            await self.node.actors(Audit).idempotent(name)["audit"].add(name)
        except OperationError:
            raise Refused(run) from None
        self._program.audited.add(name)

    async def _steps(self, steps, run, size=0):
        for position, step in steps:
            await self._step(step, run, position)
        return run, "x" * size

    async def _answer(self, caller, *work):
        try:
            await self.reply(caller, await self._steps(*work))
        except Refused as error:
            await self.reply_error(caller, error)

    async def handle_info(self, info):
        if "/" in info.tag:
            await self._step("nap")
            self._marks().append(info.tag)
            await self._step("nap")
            await self._step("crash")
        elif info.tag in self._waiting:
            await self._answer(*self._waiting.pop(info.tag))

    # -- other messages

    def _take(self):
        taken = self._marks().copy()
        self._marks().clear()
        self._program.perhaps_taken.update(taken)
        return taken

    @call
    async def drain(self) -> list[str]:
        taken = self._take()
        await self.save_state()
        return taken

    @call
    async def close(self) -> list[str]:
        self._program.perhaps_taken.update(self.list_alarms())
        self._is_deleted = True
        self.delete_state()
        return self._take()

    @call
    async def read(self) -> list[str]:
        return self._marks() + [tag for tag in self.list_alarms() if "/" in tag]

    @cast
    async def poke(self) -> None:
        self.ticks += 1
        await self._step("crash")


class Concurrent(Serial):
    others: ClassVar = *Serial.others, "peek", "count", "grab"

    @call(concurrent=True)
    async def peek(self) -> None: ...

    @call(concurrent=True)
    async def count(self) -> None:
        await self._step("nap")
        self.ticks += 1
        await self._step("crash")

    @call(concurrent=True)
    async def grab(self) -> list[str]:
        return await self.drain()


def _method(name, handler):
    style, steps = handler.style, list(enumerate(handler.steps))

    async def on_the_loop(self, request: int) -> tuple[int, str]:
        run = self._begin(request)
        await self._steps(steps[: handler.cut], run)
        rest = steps[handler.cut :], run, handler.size
        if style == "plain":
            return await self._steps(*rest)
        if style == "stop":
            raise Stop(reply=await self._steps(*rest))
        if style == "defer":
            return self.defer(self.caller, self._steps(*rest))
        self._waiting[str(run)] = self.caller, *rest
        if style == "by_task":
            self.create_task(self._answer(self.caller, *rest))
        elif style == "by_timer":
            self.send_after(0.05, str(run))
        else:
            self.set_alarm(str(run), delay=0.05)
        raise NoReply

    def in_a_thread(self, request: int) -> tuple[int, str]:
        run = self._begin(request)
        for position, step in steps:
            time.sleep(0.002)
            if step == "write":
                self._marks().append(self._mark(run))
            else:
                on_loop(self._step(step, run, position))
        return run, "x" * handler.size

    on_the_loop.__name__ = in_a_thread.__name__ = name
    return call(thread=True)(in_a_thread) if style == "thread" else call(on_the_loop)
