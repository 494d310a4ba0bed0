"""The failures that the replicated store survives or does not survive (docs/operations/state-directories.md)."""

import asyncio

import pytest

from clusterkit import Config, NoQuorum
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)
KEYS = [f"key-{number}" for number in range(40)]


@pytest.mark.parametrize(
    ("zones", "copies", "lost", "survives"),
    [
        pytest.param("--", 3, "b", False, id="one of two machines"),
        pytest.param("---", 3, "c", True, id="one of three machines"),
        pytest.param("-----", 3, "de", False, id="two of five machines"),
        pytest.param("-----", 4, "de", False, id="two machines with four copies"),
        pytest.param("-----", 5, "de", True, id="two machines with five copies"),
        pytest.param("-------", 7, "efg", True, id="three machines with seven copies"),
        pytest.param("xxyy", 3, "cd", False, id="one of two zones"),
        pytest.param("xyzzz", 3, "cde", True, id="the largest of three zones"),
        pytest.param("xyzzz", 5, "cde", False, id="a zone with three of five copies"),
        pytest.param("xyyzz", 5, "de", True, id="a zone with two of five copies"),
    ],
)
async def test_all_keys_stay_available_only_after_the_documented_failures(zones, copies, lost, survives):
    """``zones`` has a character for each of the members a, b, c and so on. A dash stands for no zone."""
    async with SimCluster(()) as sim:
        for name, zone in zip("abcdefg", zones, strict=False):
            sim._config = Config() if zone == "-" else Config(zone=zone)
            await sim.start(name)
        store = sim["a"].store("carts", copies=copies)
        await store.put_many(dict.fromkeys(KEYS, 1))
        await asyncio.sleep(10)
        if "-" not in zones:
            assert (await sim["a"].store.status()).survives_machine_loss == survives

        for name in lost:
            sim.crash(name)
        await asyncio.sleep(15)

        results = await asyncio.gather(*map(store.increment, KEYS), return_exceptions=True)
        assert all(result == 2 or isinstance(result, NoQuorum) for result in results)
        assert all(result == 2 for result in results) == survives
