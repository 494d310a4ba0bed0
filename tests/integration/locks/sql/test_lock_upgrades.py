"""Real processes upgrade a site of the previous release under load, roll it back, and upgrade it again."""

import asyncio
from collections import Counter
from itertools import count, pairwise
from pathlib import Path

import pytest

from clusterkit.testing import Processes
from tests.integration.support.store_members import ROOT, TIMEOUT, release_environment, unpack_previous

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Site:
    """Two workers for each group, and the reports of all their lives."""

    def __init__(self, processes, groups, storage):
        self.processes, self.groups, self.storage = processes, groups, storage
        self.running = {}
        self.lives = []  # of (group, whether it is today's code, process)
        self._numbers = count()

    async def replace_all(self, release):
        """Start a worker of a release for each running one, and stop that when all have made progress."""
        for group, slot in [(group, slot) for slot in range(2) for group in self.groups]:
            within = ["env", *map("=".join, release_environment(release).items())] if release else []
            argument = {"group": group, "storage": self.storage}
            target = "tests.integration.locks.sql.lock_user:work"
            child = await self.processes.start(f"{group}-{next(self._numbers)}", target, argument, within=within)
            self.lives.append((group, release is None, child))
            assert Path((await child.reported("source", timeout=TIMEOUT))["source"]).is_relative_to(release or ROOT)
            former, self.running[group, slot] = self.running.get((group, slot)), child
            await self.progress()
            if former is not None:
                await self.stop(former)

    async def progress(self):
        goals = {child: len(child.reports) + 4 for child in self.running.values()}
        async with asyncio.timeout(TIMEOUT):
            while any(len(child.reports) < goal for child, goal in goals.items()):
                assert [child for child in goals if child.status is not None] == []
                await asyncio.sleep(0.05)

    async def stop(self, child):
        child.terminate()
        assert await child.ended(timeout=TIMEOUT) == 0

    def check(self, children):
        """Check that some processes have shared the lock and the jobs."""
        reports = [report for child in children for report in child.reports]
        blocks = sorted(report["held"] for report in reports if "held" in report)
        assert [pair for pair in pairwise(blocks) if pair[1][0] < pair[0][1]] == [], "two holders"
        assert [pair for pair in pairwise(blocks) if pair[1][2] <= pair[0][2]] == [], "a token went back"
        assert [report for report in reports if "stale" in report] == []
        runs = Counter(report["ran"] for report in reports if "ran" in report)
        assert set(runs.values()) == {1}, runs


@pytest.mark.parametrize(
    ("kind", "groups"),
    [
        pytest.param("sqlite", ["web", "cron"], marks=pytest.mark.essential, id="sqlite-two"),
        pytest.param("sqlite", ["shop"], id="sqlite-one"),
        pytest.param("postgresql", ["web", "cron"], id="postgresql-two"),
        pytest.param("postgresql", ["shop"], id="postgresql-one"),
        pytest.param("disk", ["shop"], id="disk-one"),
    ],
)
async def test_a_lock_keeps_one_holder_and_a_job_stays_done(kind, groups, make_storage, tmp_path):
    previous = unpack_previous(tmp_path / "previous")
    async with Processes() as processes:
        site = Site(processes, groups, make_storage(kind).settings(0))
        for release in (previous, None, previous, None):
            await site.replace_all(release)
        await asyncio.gather(*map(site.stop, site.running.values()))

        for group in groups:
            site.check(child for its, _, child in site.lives if its == group)
        site.check(child for _, is_current, child in site.lives if is_current)


async def test_an_upgraded_state_directory_outlasts_its_container(make_storage, tmp_path, monkeypatch):
    previous = unpack_previous(tmp_path / "previous")
    async with Processes() as processes:
        site = Site(processes, ["shop"], make_storage("disk").settings(0))
        for release in (previous, None):
            await site.replace_all(release)
        await asyncio.gather(*map(site.stop, site.running.values()))

        monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "new container"))
        site.running.clear()
        await site.replace_all(None)
        await asyncio.gather(*map(site.stop, site.running.values()))
        site.check(child for _, _, child in site.lives)


async def test_a_site_without_a_storage_names_memory_while_it_runs(tmp_path):
    previous = unpack_previous(tmp_path / "previous")
    async with Processes() as processes:
        site = Site(processes, ["shop"], {})
        for release, site.storage in ((previous, {}), (None, {"database": "memory"}), (previous, {})):
            await site.replace_all(release)
        await asyncio.gather(*map(site.stop, site.running.values()))
        site.check(child for _, _, child in site.lives)
