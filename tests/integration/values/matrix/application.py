"""The actors and jobs of one row. Their annotations name its type."""

import asyncio
import re
from collections.abc import AsyncIterator
from copy import deepcopy

from clusterkit import NOREPLY, GenServer, alarm, call, cast, current_job, job, on
from tests.integration.values.matrix.cells import TIMEOUT
from tests.integration.values.matrix.forms import become, same, shape
from tests.integration.values.matrix.rows import ROWS


class Application:
    def __init__(self, row):
        self.name = re.sub(r"\W", "_", row)
        self.kind, self.first, self.second = ROWS[row]
        self.jobs = _jobs(self.name, *ROWS[row], self._checked)
        self.Server = _server(*ROWS[row], self._checked)
        self.Started = _started(self.name, self.kind, self._checked)
        self.Keyed = _keyed(self.Server, self.kind, self.second, self._checked, self.jobs)

    def _checked(self, value):
        """A value that arrives as plain data could be converted again on its way back, so the receiver looks too."""
        assert shape(value) in (shape(self.first), shape(self.second)), f"the receiver got {shape(value)}"
        return value

    async def load(self, key):
        return self.first if key.endswith("first") else self.second

    def actors(self, node):
        return node.actors(self.Keyed, name=self.name)


def _server(kind, first, second, checked):
    class Server(GenServer):
        def __init__(self):
            self._seen = {}

        @call
        async def echo(self, value: kind) -> kind:
            return checked(value)

        @call
        async def second(self) -> kind:
            return second

        @call
        async def many(self, *values: kind, **named: kind) -> list[kind]:
            return [*map(checked, (*values, *named.values()))]

        @call(concurrent=True)
        async def concurrent(self, value: kind) -> kind:
            return checked(value)

        @call
        async def deferred(self, value: kind) -> kind:
            return self.defer(self.caller, asyncio.sleep(0, checked(value)))

        @call
        async def replied(self, value: kind) -> kind:
            await self.reply(self.caller, checked(value))
            return NOREPLY

        @on("event")
        async def event(self, value: kind) -> kind:
            return checked(value)

        @cast
        async def note(self, key: str, value: kind) -> None:
            self._seen[key] = shape(value)

        @call
        async def seen(self, key: str) -> str | None:
            return self._seen.get(key)

        @call
        async def twice(self, value: kind) -> AsyncIterator[kind]:
            yield checked(value)
            yield first

    return Server


def _started(name, kind, checked):
    class Started(GenServer):
        def __init__(self, value: kind, *values: kind, named: kind):
            self.values = [*map(checked, (value, *values, named))]

        @call
        async def given(self) -> list[kind]:
            return self.values

    Started.__qualname__ += name  # allowed classes are known by their names
    return Started


def _keyed(server, kind, second, checked, jobs):
    class Keyed(server):
        value: kind | None = None
        history: list[kind]
        has_rung: bool

        @call
        async def keep(self, value: kind, early: bool = False) -> kind:
            self.value = checked(value)
            self.history.append(deepcopy(value))
            if early:
                await self.save_state()
            return value

        @call
        async def change(self) -> None:
            self.value = become(self.value, deepcopy(second))

        @call
        async def state(self) -> str:
            return shape([self.value, self.history])

        @call
        async def wind(self) -> None:
            self.set_alarm(self.ring, delay=0)

        @alarm
        async def ring(self) -> None:
            self.value, self.has_rung = become(self.value, deepcopy(second)), True

        @call
        async def rung(self) -> bool:
            return self.has_rung

        @call
        async def order(self, value: kind) -> str:
            return self.enqueue_after_save(jobs["plain"], value)

    return Keyed


def _jobs(name, kind, first, second, checked):
    def echo_job(label, **options):
        def echo(value: kind, cell: str = "") -> kind:
            return checked(value)

        return job(name=f"{name}-{label}", retries=0, **options)(echo)

    async def step(value: kind) -> kind:
        return value

    @job(name=f"{name}-steps", retries=1, backoff=0.01)
    async def steps(value: kind) -> list[kind]:
        run = current_job()
        results = [await run.step("step", step, value), await run.call("call", plain, value)]
        results += await run.map("map", plain, [first])
        same(results, [second, second, first])
        if run.attempt == 1:
            raise ConnectionError("the next attempt reads the stored results")
        return results

    @job(name=f"{name}-waits", retries=0)
    def waits() -> kind:
        return checked(current_job().wait("wait", kind, timeout=TIMEOUT))

    plain = echo_job("plain")
    return {
        "waits": waits,
        "process": echo_job("process", process=True),
        "plain": plain,
        "unique": echo_job("unique", unique=True),
        "unique_key": echo_job("unique_key", unique_key="value"),
        "replace": echo_job("replace", unique_key="cell", replace=True),
        "concurrency_key": echo_job("concurrency_key", concurrency_key="value"),
        "steps": steps,
    }
