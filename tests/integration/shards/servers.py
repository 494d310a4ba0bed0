"""Runs a program with shards as a ring of processes, and calls it from a client without pause."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

from clusterkit import ClusterError, connect
from examples.inverted_index.index import Index
from tests.integration.shards.ledger_app import Ledger
from tests.integration.shards.table_app import Table
from tests.integration.support.store_members import ROOT, TIMEOUT
from tests.support.nodes import COOKIE, QUICK, eventually

LAUNCHER = "tests.integration.shards.launcher"
KEYS = [f"{word}{number}" for word in ("key", "ключ", "鍵") for number in range(10)]
WRITERS = 6


class Servers:
    """Each name keeps its port and its storage."""

    def __init__(self, members, storage, module):
        self.address, self.command, self.processes = members.address, members.command, members.processes
        self.running = []
        self._members = members
        self._storage = storage
        self._module = module

    async def start(self, names, *, previous=None):
        """Start members together. The seeds are the running members, or else the first of the new ones.

        With the folder of the ``previous`` release, they run that release and have no shards.
        """
        seeds = self.running or names[:1]
        await asyncio.gather(*(self._start(name, [seed for seed in seeds if seed != name], previous) for name in names))
        self.running += names

    async def _start(self, name, seeds, previous):
        settings = {f"CLUSTERKIT_{key.upper()}": value for key, value in self._storage.settings(name).items() if value}
        argument = {
            "module": LAUNCHER if previous else self._module,
            "words": [f"{name}@{self.address(name)}", *map(self.address, seeds)],
            "variables": settings,
        }
        child = await self._members.spawn(name, f"{LAUNCHER}:run", argument, previous)
        assert Path((await child.reported("source", timeout=TIMEOUT))["source"]).is_relative_to(previous or ROOT)
        await eventually(lambda: child.status is not None or b"has joined" in child.log.read_bytes(), TIMEOUT)
        assert child.status is None

    async def stop(self, names, *, kill=False):
        """Stop members together, with SIGTERM or SIGKILL."""
        for name in names:
            self.running.remove(name)
            self.processes[name].kill() if kill else self.processes[name].terminate()
        for name in names:
            assert await self.processes[name].ended(timeout=TIMEOUT) == 0 or kill

    def connect(self, names):
        return connect([self.address(name) for name in names], cookie=COOKIE, config=QUICK)

    def print_logs(self):
        """Print what the members have written, which pytest shows after a failure."""
        for log in sorted(self._storage.folder.glob("logs/*.log")):
            print(f"--- {log.name} ---\n{log.read_text(errors='replace')[-3000:]}")


class Load:
    """Writes distinct entries to the ledger, reads them back, scans the table, and notes every outcome."""

    cls, name = Ledger, "ledger"

    def __init__(self):
        self.confirmed, self.in_doubt, self.errors = set(), set(), []
        self._numbers = count()
        self._is_running = False

    def key_of(self, entry):
        return KEYS[int(entry) % len(KEYS)]

    async def write(self, table, entry):
        await table.call(Ledger.append, self.key_of(entry), entry)

    async def read(self, table, key):
        return await table.call(Ledger.entries, key)

    async def scan(self, table):
        expected = set(map(self.key_of, self.confirmed))
        keys = [key for part in await table.call_all(self.cls.starting_with, "") for key in part]
        assert len(keys) == len(set(keys))
        assert expected <= set(keys)

    async def _write_and_read(self, table):
        self.in_doubt.add(entry := str(next(self._numbers)))
        try:
            await self.write(table, entry)
        except ClusterError as error:
            if getattr(error, "executed", "") == "no":
                self.in_doubt.remove(entry)
            raise
        self.in_doubt.remove(entry)
        self.confirmed.add(entry)
        assert entry in await self.read(table, self.key_of(entry))

    async def _repeat(self, step, table, pause):
        while self._is_running:
            try:
                await step(table)
            except ClusterError as error:
                self.errors.append(error)
            await asyncio.sleep(pause)

    @asynccontextmanager
    async def through(self, client):
        """Call the table during the block, which begins and ends after some confirmed writes."""
        table, self._is_running = client.shards(self.cls, self.name), True
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(self.scan, table, 0.1))
            for _ in range(WRITERS):
                tasks.create_task(self._repeat(self._write_and_read, table, 0.005))
            await self.progress()
            yield table
            await self.progress()
            self._is_running = False

    async def progress(self):
        goal = len(self.confirmed) + 2 * len(KEYS)
        await eventually(lambda: len(self.confirmed) >= goal, TIMEOUT)

    async def check(self, client, required=None):
        """Check that the table has all confirmed entries, or the ``required`` ones, and none twice or after a "no"."""
        table, found = client.shards(self.cls, self.name), Counter()
        keys = sorted({self.key_of(str(number)) for number in range(next(self._numbers))})
        for start in range(0, len(keys), 200):
            for entries in await asyncio.gather(*(self.read(table, key) for key in keys[start : start + 200])):
                found.update(entries)
        assert not (required or self.confirmed) - found.keys()
        assert not found.keys() - self.confirmed - self.in_doubt
        assert set(found.values()) == {1}


class IndexLoad(Load):
    cls, name = Index, "index"

    async def write(self, table, entry):
        await table.call(Index.add, self.key_of(entry), entry)

    async def read(self, table, key):
        return await table.call(Index.pages, key)


class TableLoad(Load):
    cls, name = Table, "table"

    def key_of(self, entry):
        return f"clé {entry}"

    async def write(self, table, entry):
        await table.call(Table.put, self.key_of(entry), entry)

    async def read(self, table, key):
        value = await table.call(Table.get, key)
        return [] if value is None else [value]

    async def scan(self, table):
        """Ask for the holders instead, because this class has no handler for all rows."""
        assert await table.holders(KEYS[0])


LOADS = {"table": TableLoad, "index": IndexLoad, "ledger": Load}
