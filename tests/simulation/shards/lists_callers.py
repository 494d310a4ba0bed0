"""The callers in the law of shards. They make random calls, and check each answer against the `Model`."""

import asyncio
import logging
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

from clusterkit import ClusterError, Conflict
from clusterkit.runtime import now
from clusterkit.testing import Crashed
from tests.simulation.shards.lists import Lists, Model
from tests.simulation.shards.lists_cluster import Cluster

logger = logging.getLogger(__name__)
LISTS = 12


class Callers:
    """Calls the table through the members and clients of a cluster."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.errors: list[str] = []
        self._cluster = cluster
        self._rng = rng
        self._numbers = count()
        self.start_afresh()

    def start_afresh(self) -> None:
        """Continue with an empty table."""
        self.model = Model()
        self._keys = [f"list{next(self._numbers)}" for _ in range(LISTS)]

    @asynccontextmanager
    async def load(self, longest_pause: float) -> AsyncIterator[None]:
        """Make calls during the block, and then wait for their ends."""

        async def begin_calls() -> None:
            while True:
                self._calls.create_task(self.use(self._rng.choice(list(self._cluster.handles))))
                await asyncio.sleep(self._rng.choice([0, 0.002, 0.02, longest_pause]))

        async with asyncio.TaskGroup() as self._calls:
            beginning = self._calls.create_task(begin_calls())
            yield
            beginning.cancel()

    def burst(self) -> None:
        """Add many calls for one key to the `load`, at the same moment."""
        rng = self._rng
        key, names = rng.choice(self._keys), rng.choices(list(self._cluster.handles), k=3)
        for action in rng.choices([self._append_quickly, self._read, self._raise], [6, 3, 1], k=rng.choice([20, 60])):
            self._calls.create_task(self._try(action, rng.choice(names), key))

    async def use(self, name: str) -> None:
        """Make one random call through a member or a client."""
        weights = {
            self._append: 40,
            self._append_to_all: 5,
            self._read: 20,
            self._raise: 5,
            self._create: 12,
            self._replace: 3,
            self._delete: 8,
            self._scan: 7,
        }
        [action] = self._rng.choices(list(weights), list(weights.values()))
        await self._try(action, name, self._rng.choice(self._keys))

    async def scan(self, name: str) -> None:
        """Check all rows through a member or a client."""
        await self._try(self._scan, name, "")

    async def append_to_all(self, name: str) -> None:
        """Change all lists with `call_all`, through a member or a client."""
        await self._try(self._append_to_all, name, "")

    async def _try(self, action, name: str, key: str) -> None:
        if name not in self._cluster.handles:
            return
        number = next(self._numbers)
        try:
            await self._cluster.run(name, action(self._cluster.handles[name], key, number))
        except Crashed:
            pass
        except Conflict:
            self.model.expect(False, "rule one history: a row has siblings")
        except ClusterError as error:
            self._note_failure(action.__name__, name, number, error)

    def _note_failure(self, action: str, name: str, number: int, error: ClusterError) -> None:
        logger.info("%.3f call %d through %s has failed: %r", now(), number, name, error)
        executed = getattr(error, "executed", None)
        assert executed, f"rule refused: an error does not say whether its call was executed: {error!r}"
        if executed == "no":
            self.model.refuse(number)
        if executed == "no" or name not in self._cluster.clients:  # a client may lose a call when its member stops
            self.errors.append(f"{action} through {name}: {error!r}")

    # -- the actions, of which each may write ``number``

    async def _append(self, table, key: str, number: int) -> None:
        await self._append_quickly(table, key, number, self._rng.choice([0, 0, 0, 0.03]))

    async def _append_quickly(self, table, key: str, number: int, pause: float = 0) -> None:
        before = self.model.known.get(key, [])
        numbers = await table.proxy.append(key, number, pause)
        assert numbers[-1] == number, "rule once: an append has returned the list of another call"
        self.model.observe(key, numbers, [*before, number])

    async def _append_to_all(self, table, _key: str, number: int) -> None:
        existing = [key for key in self._keys if self.model.known.get(key)]
        await table.call_all(Lists.append_to_all, self._keys, number, self._rng.choice([0, 0.03, 0.1]))
        for key in self._rng.sample(existing, min(2, len(existing))):
            try:
                numbers = await table.call(Lists.read, key)
            except ClusterError:  # its ``executed`` says nothing about the write
                return
            self.model.expect(number in numbers, f"rule whole scan: call_all has not written {key}")

    async def _read(self, table, key: str, _number: int) -> None:
        before = self.model.known.get(key, [])
        self.model.observe(key, await table.call(Lists.read, key), before)

    async def _raise(self, table, key: str, number: int) -> None:
        before = self.model.known.get(key, [])
        self.model.refuse(number)
        try:
            await table.call(Lists.append_and_raise, key, number)
        except ClusterError:
            raise
        except ValueError as error:
            self.model.observe(key, [int(word) for word in str(error).split()], before)
        else:
            raise AssertionError("rule refused: the error of a handler has not reached its caller")

    async def _create(self, table, _key: str, number: int) -> None:
        await table.call(Lists.append, f"single{number}", number)
        self.model.standing[f"single{number}"] = number

    def _take_standing(self) -> tuple[str, int]:
        """Remove one of the standing rows from the model, often the newest, and return its key and number."""
        keys = list(self.model.standing)
        key = self._rng.choice([keys[-1], self._rng.choice(keys)])
        return key, self.model.standing.pop(key)

    async def _replace(self, table, _key: str, number: int) -> None:
        """Make a change in place that keeps the length of the list."""
        if self.model.standing:
            key, _ = self._take_standing()
            try:
                await table.call(Lists.replace_last, key, number)
            except KeyError:
                self.model.expect(False, f"rule fresh: {key} was written, but is missing")
            else:
                self.model.standing[key] = number

    async def _delete(self, table, _key: str, _number: int) -> None:
        if self.model.standing:
            key, number = self._take_standing()
            found = await table.call(Lists.delete, key)
            self.model.expect(found == [number], f"rule fresh: {key} is {found}, after a write of {number}")
            self.model.deleted.add(key)

    async def _scan(self, table, _key: str, _number: int) -> None:
        model = self.model
        before, standing, deleted = dict(model.known), dict(model.standing), set(model.deleted)
        runs = await table.call_all(Lists.scan)

        rows = {key: numbers for part, _ in runs for key, numbers in part.items()}
        assert len(rows) == sum(len(part) for part, _ in runs), "rule once: a scan has seen a row twice"
        for part, index in runs:
            lengths = {key: len(numbers) for key, numbers in part.items()}
            assert index in (None, lengths), f"rule index: {index} does not match the rows {lengths}"

        model.expect(deleted.isdisjoint(rows), f"rule fresh: deleted rows have returned: {deleted & rows.keys()}")
        for key, number in standing.items():
            if model.standing.get(key) == number:
                model.expect(key in rows, f"rule whole scan: {key} is missing")
                model.expect(rows.get(key) == [number], f"rule fresh: {key} is {rows.get(key)}, and not {number}")
        for key in self._keys:
            model.observe(key, rows.get(key, []), before.get(key, []))
