"""The rules of increments, and `increment`, `get_many` and `put_many` of a `LocalStore`."""

import asyncio

import pytest

from clusterkit import ConfigError, LocalStore, MessageTooLarge, StaleToken, UsageError
from clusterkit.services.store.counters import Receipt, add, check_amount, fits_addition, sums
from clusterkit.services.store.limits import pack
from clusterkit.testing import simulate


@pytest.mark.parametrize("amount", [True, "1", None, float("nan"), float("inf")])
def test_an_amount_is_a_finite_number(amount):
    assert check_amount(-2) == -2
    with pytest.raises(ConfigError, match="amount"):
        check_amount(amount)


@pytest.mark.parametrize("value", [True, "1", None, [1]])
def test_only_numbers_are_incremented(value):
    assert add("k", 1, 0.5) == 1.5
    with pytest.raises(UsageError, match="'k'"):
        add("k", value, 1)


def test_a_receipt_fits_only_its_own_key():
    receipt = Receipt("s\0k", b"\x01", -1.0, "", b"id", 1)
    assert Receipt.from_bytes(receipt.to_bytes(), "s\0k") == receipt
    for data in (receipt.to_bytes(), b"the id of a put"):
        with pytest.raises(UsageError, match="retry"):
            Receipt.from_bytes(data, "s\0other")


def test_a_local_counter_expires_after_its_first_increment():
    async def main():
        async with LocalStore() as store:
            assert await asyncio.gather(*(store.increment("k", ttl=10) for _ in range(3))) == [1, 2, 3]
            await asyncio.sleep(6)
            assert await store.increment("k", -5, ttl=10) == -2
            await asyncio.sleep(6)
            assert await store.increment("k") == 1
            await store.put("k", None)
            with pytest.raises(UsageError):
                await store.increment("k")

    simulate(main)


async def test_many_local_values_are_written_together_or_not_at_all(tmp_path):
    async with LocalStore(tmp_path / "s") as store:
        versions = await store.put_many({"a": None, "b": 2}, ttl=600, fence=("lock", 2))
        assert (await store.item("b")).version == versions["b"]
        with pytest.raises(MessageTooLarge):
            await store.put_many({"c": 1, "d": bytes(2 << 20)})
        with pytest.raises(StaleToken):
            await store.put_many({"c": 1}, fence=("lock", 1))
    async with LocalStore(tmp_path / "s") as store:
        assert list((await store.get_many(iter("cbab"))).items()) == [("b", 2), ("a", None)]
        assert (await store.item("a")).ttl > 0


def test_only_plain_numbers_whose_sums_stay_exact_fit_an_addition():
    assert all(map(fits_addition, [0, -0.5, 2**42 - 1, 1 - 2**42]))
    assert not any(map(fits_addition, [None, True, 2**42, -(2**42), float("nan")]))


def test_each_amount_of_an_addition_gets_its_own_running_sum():
    assert sums(pack(10), [1, -3, 0.5]) == [11, 8, 8.5]
    assert sums(None, [2, 2]) == [2, 4]
