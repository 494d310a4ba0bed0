"""Members of the previous release work in one ring with members of this one, through an upgrade and a rollback."""

import asyncio
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from clusterkit import FailJob, Node, connect
from clusterkit.testing.ports import hold_port
from clusterkit.testing.processes import Processes
from tests.integration.node.mixed_ring import COUNTERS, PATIENT, Counter, Line, Shopper, serve
from tests.integration.support.store_members import ROOT, TIMEOUT, release_environment, unpack_previous
from tests.support.nodes import COOKIE, eventually

NAMES = ("old", "new", "older", "newer")
MEMBERS = ("a", "b", "c")


@pytest.mark.slow
@pytest.mark.parametrize("storage", ["state_dir", "database"])
@pytest.mark.essential
async def test_each_feature_works_between_both_releases(storage, tmp_path):
    def settings(name):
        place = str(tmp_path / name) if storage == "state_dir" else f"sqlite:///{tmp_path}/shop.db"
        return {"address": f"{name}@127.0.0.1:0", storage: place}

    environment = release_environment(unpack_previous(tmp_path / "previous"))
    async with (
        Processes(environment=environment, fork=False) as previous,
        Node(**settings("new"), cookie=COOKIE, config=PATIENT) as new,
        Node(**settings("newer"), cookie=COOKIE, config=PATIENT) as newer,
    ):
        seeds = []
        for name, node in zip(NAMES, (None, new, None, newer), strict=True):
            if node is None:
                program = "tests.integration.node.mixed_ring:member"
                process = await previous.start(name, program, settings(name) | {"seeds": seeds})
                seeds = [(await process.reported("address"))["address"]]
            else:
                await serve(node, seeds)
        await new.ring.converged()
        await eventually(lambda: len(new.ring.alive) == len(NAMES))
        shoppers = [new.ref(Shopper, "shopper", on=name).proxy for name in NAMES]

        for count, shopper in enumerate(shoppers, 1):
            assert await shopper.shop(20) == [[Line(name, 1) for name in NAMES[:count]]] * 20
        assert await new.store("counts").get("visits") == len(NAMES)
        for shopper in shoppers:
            assert sorted(await shopper.hear(len(NAMES))) == sorted(NAMES)
            assert await shopper.orders(10) == [[2 * number, 4 * number] for number in range(10)]
            with pytest.raises(FailJob, match="declined"):
                await shopper.refuse()

        old, today = shoppers[:2]
        await old.be_client(new.id.address)
        await today.be_client(new.ring.member("old").node.address)


class BusyRing:
    """Three processes that run `mixed_ring.Load`. Each keeps its port and its storage when it is restarted."""

    def __init__(self, processes, ports, storage, folder):
        self.processes, self.storage, self.folder = processes, storage, folder
        self.addresses = {name: f"127.0.0.1:{ports.enter_context(hold_port()).getsockname()[1]}" for name in MEMBERS}
        self.lives = []

    async def start(self, name, release):
        seeds = [address for other, address in self.addresses.items() if other != name] if self.lives else []
        settings = {"address": f"{name}@{self.addresses[name]}", "seeds": seeds, "life": f"life {len(self.lives)}"}
        if self.storage == "state_dir":
            settings |= {"state_dir": str(self.folder / name), "config": {"voters": MEMBERS}}
        else:
            settings |= {"database": f"sqlite:///{self.folder}/shop.db", "config": {}}

        within = ["env", *map("=".join, release_environment(release).items())]
        process = await self.processes.start(
            name, "tests.integration.node.mixed_ring:busy_member", settings, within=within
        )
        self.lives.append(process)
        source = (await process.reported("source", timeout=TIMEOUT))["source"]
        assert Path(source).is_relative_to(release / "clusterkit")

    async def stop(self, name):
        self.processes[name].terminate()
        assert await self.processes[name].ended(timeout=TIMEOUT) == 0

    async def create_partitions(self):
        """A partition counts as unavailable while it is being created, so new keys would keep `can_stop` false."""
        async with connect(self.addresses["a"], cookie=COOKIE, config=PATIENT) as client:
            await client.store("filling").put_many({str(number): number for number in range(3_000)})

    async def progress(self):
        """Wait until each member has used each feature again, has called and heard all members, and may stop."""
        seen = {name: len(self.processes[name].reports) for name in MEMBERS}

        def missing(name):
            reports = self.processes[name].reports[seen[name] :]
            lacks = {"written", "added", "finished", "locked", "can_stop"} - {
                key for report in reports for key in report
            }
            for kind in ("called", "heard"):
                lacks |= {f"{kind} {peer}" for peer in set(MEMBERS) - {report.get(kind) for report in reports}}
            return lacks

        try:
            await eventually(lambda: not any(map(missing, MEMBERS)), TIMEOUT)
        except TimeoutError:
            pytest.fail(f"no progress: { {name: missing(name) for name in MEMBERS} }")

    def reports(self, kind):
        return [report for life in self.lives for report in life.reports if kind in report]


async def check_nothing_is_lost(ring):
    written, added, enqueued = ring.reports("written"), ring.reports("added"), ring.reports("enqueued")
    async with asyncio.timeout(TIMEOUT), connect(ring.addresses["a"], cookie=COOKIE, config=PATIENT) as client:
        stored = {key: value async for key, value in client.store("lines").items()}
        assert [report for report in written if stored.get(report["written"]) != report["value"]] == []

        for key in COUNTERS:  # a lost addition would repeat a value
            values = [report["value"] for report in added if report["added"] == key]
            assert len(set(values)) == len(values)
            assert await client.actors(Counter)[key].add() > max(values, default=0)

        for report in enqueued:
            assert await client.jobs.handle(report["enqueued"]).result() == [2 * report["value"], 4 * report["value"]]


def check_the_lock_had_one_holder(ring):
    for before, after in pairwise(sorted(ring.reports("locked"), key=lambda report: report["since"])):
        assert before["until"] < after["since"]
        assert before["locked"] < after["locked"]


def check_messages_kept_their_order(ring):
    for life in ring.lives:
        by_sender = defaultdict(list)
        for report in life.reports:
            if "heard" in report:
                by_sender[report["life"]].append(report["value"])
        for numbers in by_sender.values():
            assert numbers == sorted(set(numbers))


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.timeout(600)
@pytest.mark.half_long
@pytest.mark.parametrize("seed_release", ["previous", "today"])
@pytest.mark.parametrize("storage", ["state_dir", "database"])
async def test_a_ring_under_load_is_upgraded_and_rolled_back_and_loses_nothing(storage, seed_release, tmp_path):
    previous = unpack_previous(tmp_path / "previous")
    if seed_release == "previous":
        first, upgraded = previous, MEMBERS
    else:
        first, upgraded = ROOT, MEMBERS[1:]

    with ExitStack() as ports:
        async with Processes(environment={"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}) as processes:
            ring = BusyRing(processes, ports, storage, tmp_path)
            for name, release in zip(MEMBERS, (first, previous, previous), strict=True):
                await ring.start(name, release)
            await ring.create_partitions()
            await ring.progress()

            for release, names in ((ROOT, upgraded), (previous, MEMBERS)):
                for name in names:
                    await ring.stop(name)
                    await ring.start(name, release)
                    await ring.progress()
                await check_nothing_is_lost(ring)

            check_the_lock_had_one_holder(ring)
            check_messages_kept_their_order(ring)


async def plain_peers(address):
    """Return the state of the row `encryption` in `clusterkit status`, and the peers that it names."""
    command = [sys.executable, "-m", "clusterkit", "-p", address.rpartition(":")[2], "status", "--json"]
    environment = os.environ | {"CLUSTERKIT_COOKIE": COOKIE}
    done = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, timeout=TIMEOUT)
    [row] = [row for row in json.loads(done.stdout)["data"]["rows"] if row["name"] == "encryption"]
    return row["state"], set(re.findall(r"the link to (\w+) is not encrypted", str(row)))


@pytest.mark.slow
@pytest.mark.essential
async def test_one_round_of_restarts_encrypts_a_ring_of_the_previous_release_and_fails_no_call(tmp_path):
    previous, counts = unpack_previous(tmp_path / "previous"), []

    async def keep_calling(client):
        while True:
            counts.append(await client.actors(Counter)["visits"].add())
            await asyncio.sleep(0.01)

    with ExitStack() as ports:
        async with Processes(environment={"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}) as processes:
            ring = BusyRing(processes, ports, "database", tmp_path)
            for name in MEMBERS:
                await ring.start(name, previous)
            client = connect(list(ring.addresses.values()), cookie=COOKIE, config=PATIENT)
            async with client, asyncio.TaskGroup() as tasks:
                calling = tasks.create_task(keep_calling(client))
                for upgraded, name in enumerate(MEMBERS, 1):
                    await ring.stop(name)
                    await ring.start(name, ROOT)
                    await ring.progress()
                    plain = set(MEMBERS[upgraded:])
                    assert await plain_peers(ring.addresses[name]) == ("warn" if plain else "ok", plain)
                calling.cancel()
    assert counts == list(range(1, max(len(counts), 10) + 1))
