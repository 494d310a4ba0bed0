"""Arguments and results between members may be wider than everything else, up to a total number of elements."""

import asyncio
from dataclasses import dataclass
from typing import Any

import msgpack
import pytest

from clusterkit import GenServer, UnsupportedPayload, call, cast, message
from clusterkit.core.values import payload_checks, wide
from clusterkit.core.values.columns import forms
from clusterkit.core.values.payload import PayloadError, decode, encode_wide
from clusterkit.core.values.wide import MAX_WIDTH, Wide
from clusterkit.testing import SimCluster
from tests.simulation.client.test_clients import client_of

simulation = pytest.mark.simulation(seed=1)
WIDE = MAX_WIDTH + 1


@message
@dataclass
class Batch:
    rows: list[Any]


@dataclass
class Point:
    x: int
    y: int


class Echo(GenServer):
    count: int = 0

    @call
    async def echo(self, value: Any = None) -> Any:
        return value

    @call
    async def typed(self, ids: set[int], points: dict[int, Point]) -> tuple[set[int], dict[int, Point]]:
        return ids, points

    @call
    async def zeros(self, count: int) -> list[int]:
        self.count = count
        return [0] * count

    @call
    async def last_count(self) -> int:
        return self.count

    @cast
    async def note(self, rows: list[int]) -> None:
        self.count = len(rows)

    async def handle_info(self, info: Any) -> None:
        self.count = len(info)


@simulation
@pytest.mark.parametrize("on", ["a", "b"])
async def test_wide_values_arrive_as_narrow_ones_do(on: str) -> None:
    async with SimCluster(2) as sim:
        await sim.run(on, sim[on].start(Echo(), name="echo"))
        echo, million = sim["a"].ref(Echo, "echo", on=on), list(range(1_000_000))
        for value in (million, dict.fromkeys(map(str, range(WIDE))), [Batch([0] * WIDE), bytes(2 << 20)]):
            assert await echo.call(Echo.echo, value) == value
        assert await echo.call(Echo.echo, value=million) == million
        typed = set(range(WIDE)), {7: Point(1, 2)}
        assert await echo.call(Echo.typed, *typed) == typed
        await echo.cast(Echo.note, [0] * WIDE)
        assert await echo.call(Echo.last_count) == WIDE
        await echo.send([0] * (WIDE + 1))
        assert await echo.call(Echo.last_count) == WIDE + 1


@simulation
async def test_actors_by_key_take_wide_values_wherever_they_run() -> None:
    async with SimCluster(2) as sim:
        for name in "ab":
            sim[name].actors(Echo)
        for key in "uvwxyz":
            echo = sim["a"].actors(Echo)[key]
            assert await echo.zeros(WIDE) == [0] * WIDE
            await echo.note([0] * (WIDE + 1))
            await asyncio.sleep(1)
            assert await echo.last_count() == WIDE + 1


@simulation
async def test_stored_and_published_values_keep_their_limit() -> None:
    async with SimCluster(2) as sim:
        with pytest.raises(UnsupportedPayload, match="65536"):
            await sim["a"].store("rows").put("key", [0] * WIDE)
        with pytest.raises(UnsupportedPayload, match="65536"):
            await sim["a"].topic("rows").publish([0] * WIDE)


@simulation
async def test_clients_keep_their_limit() -> None:
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        for on in "ab":
            await sim.run(on, sim[on].start(Echo(), name="echo"))
            with pytest.raises(UnsupportedPayload, match="65536") as argument:
                await client.ref(Echo, "echo", on=on).call(Echo.echo, [0] * WIDE)
            with pytest.raises(UnsupportedPayload, match="65536") as result:
                await client.ref(Echo, "echo", on=on).call(Echo.zeros, WIDE)
            assert (argument.value.executed, result.value.executed) == ("no", "maybe")


def test_sender_and_receiver_count_the_same_elements(monkeypatch: pytest.MonkeyPatch) -> None:
    value, total = [[0] * WIDE, {"a": [1, 2]}, Batch([[], [3]])], WIDE + 10
    monkeypatch.setattr(forms, "MAX_WALKED", total * forms.MAX_WALKED // wide.MAX_ITEMS)  # the shortcut stays below
    for module in (wide, payload_checks):
        monkeypatch.setattr(module, "MAX_ITEMS", total)
    packed = encode_wide(value, "args")
    assert decode(packed) == value
    for module in (wide, payload_checks):
        monkeypatch.setattr(module, "MAX_ITEMS", total - 1)
    with pytest.raises(UnsupportedPayload, match="in all"):
        encode_wide(value, "args")
    with pytest.raises(PayloadError):
        decode(packed)


def test_only_an_announced_payload_may_be_wide() -> None:
    with pytest.raises(PayloadError, match="65537"):
        decode(msgpack.packb([0] * WIDE))


def test_heads_without_their_elements_are_refused_before_anything_is_allocated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(msgpack, "unpackb", None)
    with pytest.raises(PayloadError, match="OutOfData"):
        decode(Wide(b"\xdd\x00\x01\x10\x00" * 500 + bytes(70_000)))
