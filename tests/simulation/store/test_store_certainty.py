"""Exports, listings and `can_stop` are confirmed by a quorum, or fail."""

import asyncio

import pytest

from clusterkit import ArchiveError, NoQuorum
from clusterkit.testing import Conditions, SimCluster
from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation


async def test_without_a_quorum_a_new_member_neither_lists_nor_exports(tmp_path):
    async with machines_in(tmp_path) as machines:
        await machines.form("abc")
        await machines["a"].store.export(archive := tmp_path / "backup")
        before = archive.read_bytes()
        await machines.stop("b", "c")
        await machines.start("new", disk=False)
        with pytest.raises(NoQuorum):
            await machines["new"].store.names()
        with pytest.raises(NoQuorum):
            await machines["new"].store.export(archive, allow_empty=True)
        assert not (await machines["new"].store.status()).can_stop
        assert archive.read_bytes() == before


async def test_a_distant_new_member_lists_and_exports_everything(tmp_path):
    async with SimCluster(3, conditions=Conditions(latency=0.2, jitter=0)) as sim:
        await sim["a"].store("carts", copies=2).put("ada", 1)
        far = await sim.start("far")
        names, report = await asyncio.gather(far.store.names(), far.store.export(tmp_path / "backup"))
        assert (names, report.keys) == ([("carts", 2)], 1)


async def test_can_stop_is_false_on_a_member_that_has_not_found_its_ring():
    async with SimCluster(3) as sim:
        assert (await sim["a"].store.status()).can_stop
        sim.partition("d", ["a", "b", "c"])
        node = await sim.start("d")
        assert not node.store.is_used
        for status in (await node.store.status(), await node.store("carts").status(), await node.store.status()):
            assert not status.can_stop
            assert status.unavailable


@pytest.mark.parametrize("name", ["backup", "backup.gz"])
async def test_an_empty_export_replaces_a_backup_only_on_request(tmp_path, name):
    async with SimCluster(1) as sim:
        stores, archive = sim["a"].store, tmp_path / name
        archive.write_text("not an archive")
        assert (await stores.export(archive)).keys == (await stores.export(archive)).keys == 0
        await stores("carts").put(KEYS[0], 1)
        await stores.export(archive)
        await stores("carts").delete(KEYS[0])
        before = archive.read_bytes()
        with pytest.raises(ArchiveError, match="allow_empty"):
            await stores.export(archive)
        assert (archive.read_bytes(), [*tmp_path.iterdir()]) == (before, [archive])
        assert (await stores.export(archive, allow_empty=True)).keys == 0
        assert (await stores.import_(archive)).keys == 0
