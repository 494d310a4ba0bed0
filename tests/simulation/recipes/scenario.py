"""Runs code from the manual on a simulated cluster, with concurrent callers, overlapping stops and a crash.

The seed chooses the network's delays, the nodes that stop, the gaps between the stops, and the kind of crash.
"""

import asyncio
import itertools
import math
import random
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster, simulate
from tests.support.marks import long
from tests.support.pages import ROOT, blocks_of, module_for
from tests.support.plants import failed_assertion

RECIPES = ROOT / "docs/guides/recipes.md"
FAULTY = Path(__file__).with_name("faulty_programs.md")
CLIENTS = ("x", "y")  # members that own no keys, and never stop

seeds = pytest.mark.parametrize("seed", [0, 1, *map(long, range(2, 200))])


def load(words, page=RECIPES, *, replace=None):
    """Return the definitions of the block that contains ``words``. ``replace`` is a pair that plants a fault."""
    [block] = [block for block in blocks_of(page) if block.kind == "python" and words in block.text]
    text = block.text.partition("async def main")[0]
    if replace is not None:
        assert replace[0] in text
        text = text.replace(*replace)
    module = module_for(page, page.stem)
    exec(block.compiled(text), vars(module))
    return module


def find(plants, symptom, scenario, program):
    """Require that one of the first seeds fails a check whose message contains ``symptom``."""
    plants.find(symptom, lambda seed: failed_assertion(partial(simulate, scenario, program, seed=seed)), range(20))


@dataclass
class Request:
    number: int
    began: float
    ended: float = math.inf
    result: object = None
    error: Exception | None = None


class Scenario(SimCluster):
    """A cluster of servers, on which ``serve(node)`` starts the recipe, and of clients."""

    def __init__(self, serve=None, *, servers="abcde", clients=CLIENTS, config=None):
        async def app(node):
            if node.id.name in clients:
                node.ring.set_ready(False)
            elif serve is not None:
                await serve(node)

        self.chance = random.Random(asyncio.get_running_loop().seed)
        conditions = Conditions(jitter=self.chance.choice([0.002, 0.01, 0.03]), loss=self.chance.choice([0, 0.01]))
        super().__init__([*servers, *clients], app=app, config=config, conditions=conditions)
        self.clients = clients
        self.requests = []
        self.ended_at = {}  # by name, when a server began to stop, or crashed
        self.crashed_at = math.inf
        self.detected_at = math.inf  # by then, all members have marked the crashed one as down
        self._numbers = itertools.count()

    @property
    def servers(self):
        """The names of the running servers that have not begun to stop."""
        return [node.id.name for node in self.running if node.id.name not in (*self.clients, *self.ended_at)]

    @asynccontextmanager
    async def calling(self, request, *, on=CLIENTS, pause=0.05):
        """Repeat ``request(node, number)`` in two tasks on each of some nodes, and record the outcomes."""
        is_over = False

        async def repeat(node):
            while not is_over:
                self.requests.append(record := Request(next(self._numbers), now()))
                try:
                    record.result = await request(node, record.number)
                except Exception as error:
                    record.error = error
                record.ended = now()
                is_waiting = self.crashed_at + 0.2 < now() < self.detected_at  # little happens then, so save time
                await asyncio.sleep(self.chance.uniform(0, 1 if is_waiting else pause))

        callers = [asyncio.create_task(self.run(name, repeat(self[name]))) for name in (*on, *on)]
        try:
            await asyncio.sleep(0.2)
            yield
            await asyncio.sleep(0.2)
        finally:
            is_over = True
            await asyncio.gather(*callers)

    async def stop_two(self, first=None, *, spare=()):
        """Stop two servers, of which the second begins while the first is closing."""
        candidates = [name for name in self.servers if name not in spare]
        first = first or self.chance.choice(candidates)
        second = self.chance.choice([name for name in candidates if name != first])
        self.ended_at[first] = now()
        stopping = asyncio.create_task(self.stop(first))
        await asyncio.wait([stopping], timeout=self.chance.uniform(0, self.chance.choice([0.01, 0.2])))
        self.ended_at[second] = now()
        await asyncio.gather(stopping, self.stop(second))

    async def crash_one(self, name=None):
        """Kill a server or, for odd seeds, cut its power. Return when the callers have had time to notice."""
        name = name or self.chance.choice(self.servers)
        self.crashed_at = self.ended_at[name] = now()
        is_killed = self.loop.seed % 2 == 0
        self.detected_at = now() + (2 if is_killed else 10)
        self.crash(name, reset=is_killed)
        await asyncio.sleep(self.detected_at + 1 - now())

    @property
    def answered(self):
        return [request for request in self.requests if request.error is None]

    def check_that_only_the_crash_failed_requests(self, kind):
        for request in self.requests:
            if request.error is not None:
                assert request.ended >= self.crashed_at, f"failed without a crash: {request}"
                assert request.began < self.detected_at, f"failed long after the crash: {request}"
                assert isinstance(request.error, kind), request
        assert any(request.began > self.crashed_at for request in self.answered), "no answer since the crash"
