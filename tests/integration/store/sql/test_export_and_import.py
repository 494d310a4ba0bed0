"""Export and import move the data from each storage to each other one."""

import asyncio
from itertools import permutations

import pytest

from clusterkit import StaleToken
from tests.support.carts import Cart

DEFAULT = [("disk", "sqlite"), ("sqlite", "postgresql"), ("postgresql", "memory")]
OTHERS = [pair for pair in permutations(("memory", "disk", "sqlite", "postgresql"), 2) if pair not in DEFAULT]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("former", "new"), [*DEFAULT, *(pytest.param(*pair, marks=pytest.mark.long) for pair in OTHERS)]
)
async def test_all_data_survives_export_and_import_between_storages(make_storage, tmp_path, former, new):
    [node] = await make_storage(former).start(group="former")
    await asyncio.gather(*(node.store("numbers").put(f"n{number:04}", number) for number in range(1_200)))
    await node.store("sessions").put("ada", "logged in", ttl=1_000)
    await node.store("reports").put("day", 1, fence=("report", 5_000_000))
    await node.actors(Cart)["ada"].add("pear")
    assert await node.once("migration", lambda: asyncio.sleep(0))
    assert (await node.store.export(tmp_path / "backup")).keys == 1_203

    [node] = await make_storage(new).start(group="new")
    assert not (await node.store.import_(tmp_path / "backup")).warnings
    assert [value async for _, value in node.store("numbers").items()] == list(range(1_200))
    assert 500 < (await node.store("sessions").item("ada")).ttl <= 1_000
    assert await node.actors(Cart)["ada"].read() == {"pear": 1}
    assert not await node.once("migration", lambda: asyncio.sleep(0))
    with pytest.raises(StaleToken):
        await node.store("reports").put("day", 2, fence=("report", 4_999_999))
    async with node.lock("report") as lock:
        await node.store("reports").put("day", 2, fence=lock)
