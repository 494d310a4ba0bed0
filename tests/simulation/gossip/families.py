"""Simulated machines, each with a parent and its children.

Simulated nodes have no processes, so `Families` does for a parent what `Node.start_processes` does: it gives each child
its settings, reports a child's end, and ends the children together with their parent.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

from clusterkit import ClusterError, Node
from clusterkit.core.gossip.members import FAMILY_KEY, PARENT_KEY
from clusterkit.core.gossip.protocol.detection import STALL_KEY
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from clusterkit.testing.remote_payloads import look_remote
from clusterkit.testing.sim_cluster import COOKIE

STALL = 305  # seconds that a child announces with the default `stall_timeout`


def parent_of(name):
    """Return the name of a child's parent, or the name itself for a parent."""
    return name.partition(".")[0]


def is_child(name):
    return "." in name


class Families(SimCluster):
    """A `SimCluster` in which a node named ``a.1`` is a child of ``a``. Each child runs ``setup`` after its join."""

    def __init__(self, setup, **options):
        super().__init__([], **options)
        self._setup = setup
        self._busy_until = {}

    @property
    def running_names(self):
        return [node.id.name for node in self.running]

    def children(self, parent):
        return [name for name in self.running_names if is_child(name) and parent_of(name) == parent]

    async def start_children(self, parent, count):
        await asyncio.gather(*(self.start_child(f"{parent}.{number}") for number in range(1, count + 1)))

    async def start_child(self, name):
        parent = self[parent_of(name)]
        metadata = parent.ring.own_metadata
        metadata.put(FAMILY_KEY, metadata.meta.get(FAMILY_KEY, parent.id.incarnation))
        return await self.start(name, seeds=[parent.id.name])

    def _clock(self, name):
        return max(now(), self._busy_until.get(name, 0.0))

    def _compute(self, name, seconds):
        """Block a child as a computation would. Its handlers call this as ``self.node.compute(seconds)``.

        Virtual time cannot pass within a callback. So the child's own clock runs ahead, and the child is paused until
        the simulation has caught up.
        """
        until = self._busy_until[name] = self._clock(name) + seconds

        def resume():
            if self._busy_until[name] == until and name in self.running_names:
                self.resume(name)

        self.pause(name)
        self.loop.call_at(until, resume, context=self.loop.wire)

    def kill_child(self, name):
        child = self[name].id
        self.crash(name, reset=True)
        self[parent_of(name)].ring._report_end(child, left=False)

    def end_family(self, parent, *, reset):
        """Kill a parent and so its children, or without ``reset`` let their machine lose power."""
        for name in (parent, *self.children(parent)):
            self.crash(name, reset=reset)

    async def _live(self, life, seeds, ready):
        if not is_child(life.name):
            await super()._live(life, seeds, ready)
            return

        parent = self[parent_of(life.name)]
        meta = {PARENT_KEY: str(parent.id), FAMILY_KEY: parent.ring.own_metadata.meta[FAMILY_KEY], STALL_KEY: STALL}
        address = f"{life.name}@{life.network.host}:0"
        node = Node(address, cookie=COOKIE, config=self._config, network=life.network, environ={}, ready=False)
        node._settings = replace(node._settings, is_spare=True, as_child=meta)
        node._prepare(is_tagged=False)
        async with node:
            look_remote(node)
            node.compute = partial(self._compute, life.name)
            node.kernel.budget.clock = partial(self._clock, life.name)
            with suppress(ClusterError):  # it stays outside the ring, which the caller sees
                await node.ring.join(self._ring, seeds)
            await self._setup(node)
            node.ring.set_ready(True)
            ready.set_result(node)
            await life.leaving.wait()
