"""The file of a member gives back the space of deleted values."""

import asyncio

import pytest

from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation

VALUE = b"a deleted value " * 32_000


@pytest.mark.half_long
@pytest.mark.parametrize("how", ["running", "stop", "crash"])
@pytest.mark.parametrize("count", [4, pytest.param(24, marks=pytest.mark.slow)])
async def test_deleted_values_leave_the_files(tmp_path, count, how):
    async with machines_in(tmp_path) as machines:
        await machines.form("ab")
        store = machines["a"].store("blobs")
        for number in range(count):
            await store.put(str(number), VALUE)
        for number in range(count):
            await store.delete(str(number))
        if how != "running":
            await machines.stop("a", "b", how=how)
        if how == "crash":
            await machines.start("a", "b")
        await asyncio.sleep(0 if how == "stop" else 7)
        for name in "ab":
            content = b"".join(path.read_bytes() for path in (tmp_path / name).glob("store.sqlite*"))
            assert len(content) < 1 << 20
            assert VALUE[:64] not in content

        await machines.stop(*machines.nodes, how="crash")
        await machines.start("a", "b")
        assert await machines["b"].store("carts").get_many(KEYS) == dict.fromkeys(KEYS, "old")
        assert await machines["b"].store.names() == [("carts", 3)]
        assert not machines.events
