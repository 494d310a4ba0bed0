"""Errors name their real cause, and their advice can be followed."""

import asyncio
import logging

import pytest

from clusterkit import CallTimeout, Config, GenServer, NoQuorum, NoSuchMethod, UsageError, call, deadline
from clusterkit.testing import SimCluster, simulate


class Base(GenServer):
    async def inherited(self) -> None: ...


class Till(Base):
    coins: list[int]

    async def total(self) -> int:
        return sum(self.coins)

    @call
    async def add(self, coin: int) -> None:
        self.coins.append(coin)


def run(scenario, size=1, **options):
    async def main():
        async with SimCluster(size, **options) as sim:
            await scenario(sim)

    simulate(main, seed=1)


def test_every_way_to_call_names_a_missing_decorator():
    async def scenario(sim):
        ref, by_key = await sim["a"].start(Till()), sim["a"].actors(Till)["k"]
        for holder in (ref, ref.proxy, by_key):
            for name, advice in [("total", "@call or @cast"), ("inherited", "@call or @cast"), ("coins", "attribute")]:
                with pytest.raises(AttributeError, match=f"Till.{name} .*{advice}"):
                    getattr(holder, name)
            for name in ("totl", "terminate"):
                with pytest.raises(AttributeError) as raised:
                    getattr(holder, name)
                assert "exists" not in str(raised.value)
        with pytest.raises(UsageError, match="@call or @cast"):
            await ref.call(Till.total)
        with pytest.raises(NoSuchMethod, match="@call or @cast"):
            await ref.call("total")

    run(scenario)


def test_a_public_field_without_a_value_starts_empty_without_a_warning(caplog):
    class Lazy(GenServer):
        prices: dict[str, int]
        assigned: list[int]
        _unset: list[int]

        def __init__(self):
            self.assigned = []

    class ByKey(GenServer):
        items: list[int]

        @call
        async def count(self) -> int:
            return len(self.items)

    async def scenario(sim):
        for actor in (Lazy(), Lazy()):
            await sim["a"].start(actor)
            assert (actor.prices, hasattr(actor, "_unset")) == ({}, False)
        for save in ("always", "never"):
            assert (
                await sim["a"]
                .actors(type(save, (ByKey,), {}), **({"save": save} if save == "never" else {}))["k"]
                .count()
                == 0
            )

    with caplog.at_level(logging.WARNING):
        run(scenario)
    assert caplog.messages == []


def test_a_call_without_time_blames_no_member():
    async def scenario(sim):
        tills, *_ = (sim[name].actors(Till) for name in "ab")
        await asyncio.sleep(2)
        keys = {tills.owner(key).name: key for key in map(str, range(20))}
        sim.pause("b")
        with pytest.raises(CallTimeout, match=r"0\.05 s that were left"):
            async with deadline(0.05):
                await tills[keys["b"]].add(1)
        sim.resume("b")
        for key in [*keys.values()] * 2:  # without a route, and with one
            async with deadline(0.1):
                await asyncio.sleep(0.2)
                with pytest.raises(CallTimeout, match="already up") as raised:
                    await tills[key].add(1)
            assert raised.value.executed == "no"
            await tills[key].add(1)

    run(scenario, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "removes"),
    [(5, True), pytest.param(5, False, marks=pytest.mark.long), pytest.param(7, True, marks=pytest.mark.long)],
)
def test_keys_that_only_a_recovery_brings_back_say_so(size, removes):
    async def scenario(sim):
        names = "abcdefg"[:size]
        alive, keys = names[: size // 2 + 1], [str(number) for number in range(5)]
        tills = [sim[name].actors(Till) for name in alive]
        await asyncio.sleep(3)
        for key in keys:
            await sim["a"].store("s").put(key, 1)
        await asyncio.sleep(3)
        for name in names[len(alive) :]:
            sim.crash(name)
        await asyncio.sleep(20)

        async def listed(store):
            return [item async for item in store.items()]

        for name, by_key in zip(alive, tills, strict=True):
            store = sim[name].store("s")
            work = [listed(store)]
            for key in keys:
                work += [store.get(key), store.put(key, 2), store.update(key, lambda _: 3), by_key[key].add(1)]
            results = await asyncio.gather(*work, return_exceptions=True)
            errors = [str(error) for error in results if isinstance(error, NoQuorum)]
            assert errors
            assert [text for text in errors if ("store recover" in text and "will not help" in text) != removes] == []
        await sim["a"].store.recover(await sim["a"].store.recovery_plan())
        for key in keys:
            await sim["a"].store("s").put(key, 4)

    run(scenario, size, config=Config(auto_remove_after=3 if removes else None))
