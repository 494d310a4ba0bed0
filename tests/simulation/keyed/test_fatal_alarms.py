"""Alarms whose process dies under them. The member "z" only calls, and the others are restarted when they die."""

import asyncio
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest

from clusterkit import DeadLetter, GenServer, alarm, call
from clusterkit.runtime import now
from clusterkit.services.keyed.alarms import watched_runs
from clusterkit.services.keyed.state.actor_state import ActorState
from clusterkit.testing import SimCluster
from tests.support.carts import key_owned_by

pytestmark = pytest.mark.simulation(seed=1)


class Site:
    def __init__(self):
        self.runs, self.dead, self.kills = [], [], []
        self.victims = asyncio.Queue()
        site = self

        class Report(GenServer):
            built: int

            @call
            async def plan(self, seconds: float, delay: float = 1, every: float | None = None) -> None:
                site.seconds[self.key] = seconds
                self.set_alarm(self.build, delay=delay, every=every, restart=False)

            @call
            async def read(self) -> int:
                return self.built

            @alarm
            async def build(self) -> None:
                site.runs.append(self.key)
                await asyncio.sleep(site.seconds[self.key])
                if self.key.startswith("huge"):
                    site.kills.append(now())
                    site.victims.put_nowait(self.node.id.name)
                    await asyncio.sleep(1)
                if self.key == "flaky" and site.runs.count("flaky") == 3:
                    raise OSError
                self.built += 1

        class Invoice(Report): ...

        self.seconds, self.classes = {}, (Report, Invoice)

    @asynccontextmanager
    async def running(self, holders="a", **options):
        async def app(node):
            node.on(DeadLetter, lambda letter: letter.target == "reply" or self.dead.append(letter))
            for cls in self.classes:
                node.actors(cls, hold=node.id.name in holders, **options)

        async with SimCluster(holders + "yz", app=app) as self.sim:
            self.reports, self.invoices = (self.sim["z"].actors(cls).with_(retry=9) for cls in self.classes)
            restarting = asyncio.create_task(self._restart())
            yield self
            restarting.cancel()

    async def _restart(self):
        while name := await self.victims.get():
            self.sim.crash(name, reset=True)
            await asyncio.sleep(0.5)
            await self.sim.start(name)


@pytest.fixture(autouse=True)
def _few_partitions(monkeypatch):
    monkeypatch.setattr("clusterkit.services.store.routing.places.PARTITIONS", 5)


@pytest.mark.parametrize(
    ("attempts", "kills"), [(1, 3), (2, 3), (4, 5), pytest.param(None, 11, marks=pytest.mark.slow)]
)
async def test_an_alarm_that_kills_its_process_backs_off_and_ends_as_a_dead_letter(attempts, kills, caplog):
    async with Site().running(alarm_attempts=attempts, alarm_backoff=4) as site:
        await site.reports["huge"].plan(0)
        await asyncio.sleep(80 if attempts else 1_600)
        assert len(site.kills) == kills
        pauses = [later - earlier for earlier, later in pairwise(site.kills[1:])]
        assert all(pause >= min(4 * 2**number, 300) for number, pause in enumerate(pauses))
        assert [letter.target for letter in site.dead] == ["Report['huge'].build"]
        assert await site.reports.alarms("huge") == {}
    [last] = [record for record in caplog.records if "will not be tried again" in record.getMessage()]
    assert (last.levelname, "Report['huge']" in last.getMessage()) == ("ERROR", True)


async def test_a_repeating_alarm_keeps_backing_off_after_it_was_given_up():
    async with Site().running(alarm_attempts=1) as site:
        await site.reports["huge"].plan(0, every=1)
        await asyncio.sleep(120)
        assert 5 < len(site.kills) < 10
        assert site.kills[-1] - site.kills[-2] > 30
        assert list(await site.reports.alarms("huge")) == ["build"]


@pytest.mark.parametrize("seconds_to_kill", [0.1, 4])
@pytest.mark.parametrize("is_late", [False, True])
async def test_the_alarms_that_share_its_process_are_not_lost(seconds_to_kill, is_late):
    async with Site().running(alarm_attempts=1) as site:
        others = [actors[key] for actors in (site.reports, site.invoices) for key in ("ada", "bob")]
        for other in others:
            await other.plan(10)
        await site.reports["huge"].plan(seconds_to_kill, delay=6 if is_late else 1)
        if is_late:  # the others lose a run one death earlier than the culprit
            await asyncio.sleep(2)
            site.victims.put_nowait("a")
        await asyncio.sleep(120)
        assert [await other.read() for other in others] == [1] * 4
        assert [letter.target for letter in site.dead] == ["Report['huge'].build"]


async def test_the_first_lost_run_uses_up_no_attempt_of_a_handler_that_raises():
    async with Site().running(alarm_attempts=2) as site:
        await site.reports["flaky"].plan(10)
        for _ in range(2):
            await asyncio.sleep(8)
            site.victims.put_nowait("a")
        await asyncio.sleep(60)
        assert (len(site.runs), await site.reports["flaky"].read(), site.dead) == (4, 1, [])


async def test_neither_downtime_nor_normal_stops_count_as_attempts():
    async with Site().running(alarm_attempts=1) as site:
        await site.reports["ada"].plan(100, delay=5)
        for _ in range(4):
            await site.sim.stop("a")
            await asyncio.sleep(10)
            await site.sim.start("a")
            await asyncio.sleep(5)
        assert (await site.reports.alarms("ada"))["build"].failures == 0
        await asyncio.sleep(100)
        assert (len(site.runs), await site.reports["ada"].read(), site.dead) == (4, 1, [])


async def test_an_alarm_on_time_needs_no_extra_write(monkeypatch):
    written, write = [], ActorState._write
    async with Site().running("ab", idle_timeout=1) as site:
        keys = [key_owned_by(site.reports, name) for name in "ab"]
        await site.reports[keys[0]].plan(0, delay=10)  # its actor stops meanwhile
        await site.reports[keys[1]].plan(0, delay=0.5)
        monkeypatch.setattr(ActorState, "_write", lambda state: (written.append(state._key), write(state)))
        await asyncio.sleep(20)
        assert written == site.runs == keys[::-1]


async def test_a_handler_that_hangs_does_not_keep_a_suspect_waiting_forever(monkeypatch):
    monkeypatch.setattr(watched_runs, "_LONGEST_RUN", 30)
    async with Site().running() as site:
        for key in "ada", "bob":
            await site.reports[key].plan(1_000)
        for _ in range(2):
            await asyncio.sleep(8)
            site.victims.put_nowait("a")
        await asyncio.sleep(20)
        assert len(site.runs) == 5
        await asyncio.sleep(30)
        assert len(site.runs) == 6
