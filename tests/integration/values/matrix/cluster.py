"""Two members and two clients, on the background loop of the blocking API, that run cells."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from copy import deepcopy
from functools import cache
from itertools import count

from clusterkit import Config, Node, connect, sync
from tests.integration.values.matrix.application import Application
from tests.integration.values.matrix.cells import ASYNC_WAYS, TIMEOUT, WAYS, Cell, without_a_loop
from tests.integration.values.matrix.rows import ROWS
from tests.support.nodes import COOKIE, eventually

SETTINGS = {"cookie": COOKIE, "config": Config(call_timeout=TIMEOUT, watchdog=None)}
CONFLICTS = len(WAYS) + 1  # keys with siblings for each row; each cell that reads one also resolves it
application_of = cache(Application)


class Cluster:
    """The way "member" runs the keys and the jobs. The other member, ``host``, has named actors and loaders."""

    def __init__(self, blocking, threads):
        self.ways = {"blocking": blocking}
        self.apps = [application_of(row) for row in ROWS]
        self.conflicts = {}
        self._threads = threads
        self._numbers = count()

    async def open(self, member, stack, database):
        self.database = database
        self.host = host = await stack.enter_async_context(Node("host@127.0.0.1:0", database=database, **SETTINGS))
        await member.ring.join("matrix")
        if database is None:
            await host.ring.join("matrix")
            await asyncio.gather(*(self._write_on_both_sides(member, app) for app in self.apps))
            await host.ring.meet(member.id.address)
        else:
            await host.ring.join("matrix", [member.id.address])
        await eventually(lambda: len(member.ring.alive) == len(host.ring.alive) == 2)
        for app in self.apps:
            app.actors(member)
            await host.start(app.Server(), name=app.name)
            await host.services.register(app.name, str(self.apps.index(app)))
            host.allow_start(app.Started)
            for value in app.first, app.second:
                await host.topic(app.name, type=app.kind, history=2).publish(value)
        member.jobs.work(*(job for app in self.apps for job in app.jobs.values()))
        self.ways["member"] = member
        self.ways["client"] = await stack.enter_async_context(connect([member.id.address], **SETTINGS))

    async def _write_on_both_sides(self, member, app):
        keys = self.conflicts[app] = [f"conflict {number}" for number in range(CONFLICTS)]
        for node, value in (member, app.first), (self.host, app.second):
            await node.store(app.name, type=app.kind).put_many(dict.fromkeys(keys, value))

    def run(self, operation, way, rows=ROWS):
        """Run an operation for some rows at the same time, and raise the errors of all."""
        outcomes = self.ways["blocking"].run(lambda _: self._run_cells(operation, way, rows))
        if errors := {row: error for row, error in zip(rows, outcomes, strict=True) if error is not None}:
            raise BaseExceptionGroup(f"{operation.__name__} fails for {', '.join(errors)}", list(errors.values()))

    async def _run_cells(self, operation, way, rows):
        cells = [self._run_cell(operation, way, application_of(row)) for row in rows]
        return await asyncio.gather(*cells, return_exceptions=True)

    async def _run_cell(self, operation, way, app):
        key = f"cell{next(self._numbers):05}"
        work = operation(Cell(self, app, way, self.ways[way], key, deepcopy(app.first), deepcopy(app.second)))
        if way not in ASYNC_WAYS:
            work = asyncio.wrap_future(self._threads.submit(without_a_loop, work))
        async with asyncio.timeout(2 * TIMEOUT):
            await work


@contextmanager
def open_cluster(name, database=None):
    with ExitStack() as stack:
        threads, on_the_loop = stack.enter_context(ThreadPoolExecutor(len(ROWS))), AsyncExitStack()
        blocking = stack.enter_context(sync.Node(f"{name}@127.0.0.1:0", database=database, **SETTINGS))
        stack.callback(blocking.run, lambda _: on_the_loop.aclose())
        cluster = Cluster(blocking, threads)
        blocking.run(lambda member: cluster.open(member, on_the_loop, database))
        cluster.ways["blocking_client"] = stack.enter_context(sync.connect([blocking.id.address], **SETTINGS))
        yield cluster
