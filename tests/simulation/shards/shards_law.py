"""The law of shards, on whole simulated nodes and through the public API.

Callers on members and clients append to lists, read, delete, scan, and append to all lists with `call_all`. Meanwhile
the cluster goes through episodes:

- *deploy*: members join, stop, leave, change their weight or readiness, and shards stop and start again.
- *fault*: freezes, splits, one-way cuts, shards that crash, joiners that reach no seed, and at most one kill.
- *outage*: a member stays down until its replicas are made again, and then a second member dies.
- *disaster*: faults with any number of kills and removals.

The rules, by their names:

- ``once``: no write is applied twice, and no scan sees a row twice.
- ``refused``: a write never appears if its call has failed with ``executed="no"``, or if its handler has raised.
- ``index``: `Shard.row_added` and `Shard.row_removed` have reported exactly the rows that a scan sees.
- ``fresh``: an answer or a handler's error has every write that was confirmed or seen before its call began.
- ``one history``: all answers for a list are prefixes of one list.
- ``whole scan``: `call_all` misses no row.
- ``answered``: no call fails in a deploy or in calm times.
- ``recovers``: after an episode, all shards run and all rows are served. Only a disaster may need `Stores.recover`.
- ``quiet``: no unexpected exception is logged.

A disaster may break ``fresh``, ``one history`` and ``whole scan``, but only if the store then reports a loss.
To see the events of a seed, run it with ``--log-level=INFO``.
"""

import asyncio
import logging
import random
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import patch

from clusterkit import ClusterError, Conflict
from clusterkit.runtime import now
from clusterkit.services.store import partitions
from clusterkit.services.store.protocol import downtime
from clusterkit.services.store.protocol.placement import PARTITIONS, slot_of
from clusterkit.testing import simulate
from tests.simulation.shards.lists import TABLE, Lists, PlannedError
from tests.simulation.shards.lists_callers import Callers
from tests.simulation.shards.lists_cluster import MAX_MEMBERS, Cluster, Setting
from tests.support.plants import failed_assertion

logger = logging.getLogger(__name__)

ROUTINE = ["join", "weigh", "toggle_ready", "stop_shard", "burst"]
DEPLOY = [*ROUTINE, "stop", "stop", "leave"]
NETWORK = ["freeze", "split", "split", "cut"]
FAULT = [*ROUTINE, *NETWORK, "join_alone", "thaw", "heal", "restart", "crash_shard", "abort_shard"]
DISASTER = [*FAULT, *["kill"] * 5, "remove", "stop", "restart"]
SETTLE = 60.0  # seconds in which a table must recover


def draw_setting(seed: int, rng: random.Random) -> Setting:
    """Return the setting of a seed. Every eighth seed has a large ring, and every fortieth the largest."""
    size, slots = rng.randint(1, 7), 8
    if seed % 40 == 39:
        size, slots = MAX_MEMBERS, 32
    elif seed % 8 == 7:
        size, slots = rng.choice([10, 12, 16]), 16
    elif seed % 40 == 9:
        slots = PARTITIONS
    latency = rng.choice([0.0005, 0.003, 0.015])
    return Setting(
        size=size,
        clients=rng.randint(0, 2),
        copies=rng.choice([3, 3, 3, 3, 3, 5, 4, 2, 1]),
        slots=slots,
        latency=latency,
        jitter=latency * rng.choice([0.2, 1.5]),
        has_disks=seed % 3 == 2,
        is_mixed=rng.random() < 0.35,
        has_index=rng.random() < 0.35,
        batch_keys=rng.choice([None, 2, 5]),
    )


class Trial:
    """Leads a cluster through episodes, and checks it after each."""

    def __init__(self, setting: Setting, rng: random.Random) -> None:
        self.cluster = Cluster(setting, rng)
        self.callers = Callers(self.cluster, rng)
        self._setting = setting
        self._rng = rng

    async def run(self, script) -> None:
        """Start the cluster, and await ``script(self)``."""
        cluster, callers = self.cluster, self.callers
        with tempfile.TemporaryDirectory() as folder:
            async with cluster.running(folder if self._setting.has_disks else None):
                # The first calls come through all members at the same moment, and must find one table.
                async with asyncio.TaskGroup() as calls:
                    for name in cluster.handles:
                        calls.create_task(callers.use(name))
                assert not callers.errors, f"rule answered: the first calls have failed: {callers.errors[:2]}"
                await self.audit()
                await script(self)

    async def random_episodes(self) -> None:
        cluster = self.cluster
        for _ in range(2 if self._setting.size > 7 else 3):
            [episode] = self._rng.choices([self.deploy, self.fault, self.outage, self.disaster], [3, 3, 1, 3])
            cluster.anchor = self._rng.choice(list(filter(cluster.runs_class, cluster.members)))
            logger.info("%.3f %s of %s, but not of %s", now(), episode.__name__, cluster.members, cluster.anchor)
            await episode()
            if cluster.clients:
                await asyncio.sleep(6)  # they learn the addresses of the new members

    # -- episodes

    async def deploy(self) -> None:
        await self.under_load(self._events(self._draw(DEPLOY), 0.6), longest_pause=0.1)
        assert not self.callers.errors, f"rule answered: calls have failed in a deploy: {self.callers.errors[:2]}"
        await self.audit()

    async def fault(self) -> None:
        events, holders = self._draw(FAULT), min(self._setting.copies, len(self.cluster.members))
        if holders > 1:
            events.insert(self._rng.randint(0, len(events)), "kill")

        # Of two holders, one continues alone only if the other has restarted. Splits and freezes can leave two.
        await self.under_load(self._events(events, 12), may_remove=holders > 2 and set(events).isdisjoint(NETWORK))
        await self.audit()

    async def outage(self) -> None:
        if min(self._setting.copies, len(self.cluster.members)) > 1:
            await self.under_load(self._stay_down(), longest_pause=6)
            await self.audit()

    async def disaster(self) -> None:
        self.callers.model.may_lose = True
        await self.under_load(self._events(self._draw(DISASTER), 12), may_remove=True)
        await self._recover()
        self.callers.model.may_lose = False
        await self.audit()

    def _draw(self, events: list[str]) -> list[str]:
        return self._rng.choices(events, k=self._rng.randint(2, 8))

    async def _events(self, events: list[str], longest_pause: float) -> None:
        for event in events:
            await self.cluster.pause(longest_pause)
            if event == "burst":
                self.callers.burst()
                await asyncio.sleep(4 * self._setting.latency * self._rng.random())
            else:
                await self.cluster.happen(event)
        await asyncio.sleep(min(longest_pause, self._rng.choice([1, 4, 12])))

    async def _stay_down(self) -> None:
        cluster, copies = self.cluster, self._setting.copies
        can_replace = copies > 2 and len(cluster.members) >= copies + 2
        await cluster.happen(self._rng.choice(["kill", "kill", "freeze", "isolate"]))
        await asyncio.sleep(30 + (downtime.ON_DISK if self._setting.has_disks else downtime.IN_MEMORY))
        if can_replace:
            await cluster.happen("kill")
            await asyncio.sleep(15)
            assert await self._is_served(), "rule recovers: two members have died minutes apart, and rows are lost"

    async def under_load(self, events, *, longest_pause: float = 0.7, may_remove: bool = False) -> None:
        """Await ``events`` and then end all faults, while the callers work."""
        self.callers.errors.clear()
        async with self.callers.load(longest_pause):
            await events
            await self.cluster.calm_down(may_remove=may_remove)
            await asyncio.sleep(1)

    # -- checks in calm times

    async def audit(self) -> None:
        """Check that every way in works, and that the store counts exactly the rows that a scan finds."""
        cluster, callers = self.cluster, self.callers
        assert await self._settles(), f"rule recovers: {await self._status()}, no shard on {cluster.without_shard}"
        if callers.errors:
            await asyncio.sleep(6)  # the last calls that may have run are over

        callers.errors.clear()
        for name in self._rng.sample(list(cluster.handles), min(6, len(cluster.handles))):
            await callers.use(name)
        await callers.scan(cluster.anchor)
        assert not callers.errors, f"rule answered: calls fail in calm times: {callers.errors[:2]}"

        rows, counted = await self._count_rows(), (await self._status()).keys
        assert rows == counted, f"rule whole scan: a scan finds {rows} rows, and the store counts {counted}"

    @property
    def _store(self):
        return self.cluster.sim[self.cluster.anchor].store(TABLE, copies=self._setting.copies)

    async def _on_anchor(self, work):
        return await self.cluster.run(self.cluster.anchor, work)

    async def _status(self):
        return await self._on_anchor(self._store.status())

    async def _count_rows(self) -> int:
        return sum(await self._on_anchor(self.cluster.handles[self.cluster.anchor].call_all(Lists.count)))

    async def _is_served(self) -> bool:
        """Return whether a scan succeeds. That also makes the store elect the leaders that are missing."""
        try:
            with suppress(Conflict):  # the callers judge siblings
                await self._count_rows()
        except ClusterError as error:
            logger.info("%.3f a scan has failed: %r", now(), error)
            return False
        return True

    async def _settles(self) -> bool:
        deadline = now() + SETTLE
        while now() < deadline:
            if not self.cluster.without_shard and await self._is_served():
                with suppress(ClusterError):
                    status = await self._status()
                    if not (status.unavailable or status.moving or status.under_replicated):
                        return True
            await asyncio.sleep(1)
        return False

    async def _recover(self) -> None:
        """Do what an operator does after a disaster, and check that any wrong answer has a reported loss."""
        cluster, callers = self.cluster, self.callers
        node = cluster.sim[cluster.anchor]
        if not await self._settles():
            # The ring may list a member whose goodbye was lost in a split.
            gone = [member for member in node.ring.nodes if member.name not in cluster.members]
            await self._on_anchor(node.ring.remove(*gone))
            plan = await self._on_anchor(node.store.recovery_plan())
            logger.info("%.3f recover: %s", now(), plan)
            await self._on_anchor(node.store.recover(plan))
            assert await self._settles(), f"rule recovers: after recover, {await self._status()}"

        await asyncio.sleep(6)  # the last calls that may have run are over
        await callers.scan(cluster.anchor)
        await asyncio.sleep(2)  # a loss is recorded a moment later
        if (await self._status()).losses or cluster.losses:
            logger.info("%.3f the store reports a loss, after %d wrong answers", now(), len(callers.model.wrong))
            await self._on_anchor(self._clear(node))
            cluster.losses.clear()
            callers.start_afresh()
        assert not callers.model.wrong, f"no loss is reported, but {callers.model.wrong[0]}"

    async def _clear(self, node) -> None:
        for key in [key async for key, _ in self._store.items()]:
            await self._store.delete(key)
        await node.store.acknowledge_losses()


@contextmanager
def scaled_down(setting: Setting) -> Iterator[None]:
    """Use only some partitions, and small batches if the setting has them."""
    values = {
        "services.store.routing.places.PARTITIONS": setting.slots,
        "services.store.partitions.slot_of": lambda key: slot_of(key) % setting.slots,  # which divides `PARTITIONS`
        "services.shards.handle.PARTITIONS": setting.slots,
    }
    if setting.batch_keys:
        values["services.store.partitions._BATCH_SIZE"] = setting.batch_keys * partitions._PER_KEY
        values["services.store.routing.pages.PAGE_KEYS"] = setting.batch_keys
    with ExitStack() as stack:
        for target, value in values.items():
            stack.enter_context(patch(f"clusterkit.{target}", value))
        yield


class LoggedErrors(logging.Handler):
    """Collects the exceptions that tasks and actors log, except for those that a fault explains."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.violations: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and not isinstance(record.exc_info[1], PlannedError):
            self.violations.append(f"rule quiet: {self.format(record)}")


def run_trial(setting: Setting, script, seed: int) -> list[str]:
    """Run ``script(trial)`` in a simulation, and return the violations."""
    logger.info("%s", setting)
    trial, logged = Trial(setting, random.Random(f"trial {seed}")), LoggedErrors()
    logging.getLogger().addHandler(logged)
    try:
        with scaled_down(setting):
            return failed_assertion(lambda: simulate(trial.run, script, seed=seed)) + logged.violations
    finally:
        logging.getLogger().removeHandler(logged)


def violations(seed: int) -> list[str]:
    """Return the rules that a seed breaks."""
    return run_trial(draw_setting(seed, random.Random(seed)), Trial.random_episodes, seed)
