"""The clocks can be sent, stored and saved, with or without an annotation."""

import asyncio
from dataclasses import dataclass
from typing import Any

import msgpack
import pytest

from clusterkit import DottedVersionVectorSet, GenServer, HybridClock, UnsupportedPayload, VectorClock, call, message
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.testing import SimCluster
from tests.support.carts import actor_ring, key_owned_by

VECTOR = VectorClock({"a": 2}).increment("b", now=1.5)
SIBLINGS = DottedVersionVectorSet.new({"n": 1}).update("a").sync(DottedVersionVectorSet.new("two").update("b"))
HYBRID = HybridClock.from_dict({"last": 1 << 63, "max_skew": 5.0})
CLOCKS = [VECTOR, SIBLINGS, HYBRID]


def described(clocks: Any) -> list[Any]:
    return [(type(clock), clock.to_dict()) for clock in clocks]


@message
@dataclass
class Versioned:
    clock: VectorClock
    values: DottedVersionVectorSet[str] | None


@dataclass
class Entry:
    clock: VectorClock


class Document(GenServer):
    clock: VectorClock
    values: DottedVersionVectorSet[Any]
    hybrid: HybridClock
    history: dict[int, Entry]

    @call
    async def write(self, clock: VectorClock, values: DottedVersionVectorSet[Any], stamp: int) -> None:
        self.clock, self.values = self.clock.merge(clock), values
        self.history[1] = Entry(clock)
        self.hybrid.tick(0.0, after=stamp)

    @call
    async def read(self) -> tuple[VectorClock, Any, HybridClock | None, dict[int, Entry]]:
        return self.clock, self.values, self.hybrid, self.history


@pytest.mark.simulation(seed=1)
async def test_clocks_are_sent_and_saved() -> None:
    async with actor_ring(Document, idle_timeout=1) as sim:
        documents = sim["a"].actors(Document)
        document = documents[key_owned_by(documents, "b")]
        await document.write(VECTOR, SIBLINGS, 41)
        await asyncio.sleep(5)
        await sim.stop("b")
        clock, values, hybrid, history = await document.read()
        assert described([clock, values]) == described([VECTOR, SIBLINGS])
        assert (hybrid.last, history) == (42, {1: Entry(VECTOR)})


@pytest.mark.simulation(seed=1)
async def test_clocks_are_stored() -> None:
    async with SimCluster(3) as sim:
        await sim["a"].store("s").put("key", {"clocks": CLOCKS, "message": Versioned(VECTOR, SIBLINGS)})
        stored = await sim["b"].store("s").get("key")
        assert (described(stored["clocks"]), stored["message"]) == (described(CLOCKS), Versioned(VECTOR, SIBLINGS))


def packed(name: str, fields: Any) -> bytes:
    return msgpack.packb(msgpack.ExtType(1, msgpack.packb([f"clusterkit.{name}", fields])))


@pytest.mark.stored
def test_the_stored_form_stays_readable() -> None:
    stored = [
        packed("VectorClock", {"entries": {"a": 2, "b": [1, 1.5, 1.5]}}),
        packed("DottedVersionVectorSet", {"entries": {"a": [1, [{"n": 1}]], "b": [1, ["two"]]}, "pending": []}),
        packed("HybridClock", {"last": 1 << 63, "max_skew": 5.0}),
    ]
    assert described(map(decode, stored)) == described(CLOCKS)
    assert [encode(clock) for clock in CLOCKS] == stored


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("VectorClock", {}),
        ("VectorClock", {"entries": {"a": -1}}),
        ("VectorClock", {"entries": {"a": "1"}}),
        ("DottedVersionVectorSet", {"entries": [], "pending": []}),
        ("HybridClock", {"last": -1, "max_skew": 1.0}),
        ("HybridClock", {"last": 1, "max_skew": "far"}),
    ],
)
def test_invalid_clocks_are_rejected(name: str, fields: Any) -> None:
    with pytest.raises(PayloadError, match="not the data"):
        decode(packed(name, fields))


def test_a_sibling_that_cannot_be_sent_is_named() -> None:
    with pytest.raises(UnsupportedPayload, match=r"pending\[0\]"):
        encode(DottedVersionVectorSet.new(object()))
