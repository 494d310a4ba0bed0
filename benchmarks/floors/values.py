"""The values that the rows send and store. Each process makes its own equal copy, to check what it receives.

To add a value, add a line to `VALUES`. It gets a row of calls, and any other row can be named on the command line.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any, NamedTuple

import numpy as np
from pydantic import BaseModel

from benchmarks.floors.shapes import SHAPES
from clusterkit import message

KIB, MIB = 1 << 10, 1 << 20


@dataclass
class Product:
    """A dataclass with fields of the common types."""

    id: int
    name: str
    price: float
    is_new: bool
    tags: list[str]


@message
@dataclass
class ProductMessage(Product):
    """The same as a ``@message`` class."""


class ProductModel(BaseModel):
    """The same as a pydantic model."""

    id: int
    name: str
    price: float
    is_new: bool
    tags: list[str]


@dataclass
class Line:
    """A line of a chat."""

    who: str
    text: str


def fields(n: int) -> dict[str, Any]:
    return {"id": n, "name": f"item {n}", "price": n / 7, "is_new": n % 2 == 0, "tags": ["red", f"size {n % 9}"]}


def user(n: int) -> dict[str, Any]:
    return {"name": f"n{n}", "age": n, "tags": ["a", "b"]}


def noise(size: int, seed: int = 0) -> bytes:
    return Random(seed).randbytes(size)


class Value(NamedTuple):
    """A value and its annotation."""

    hint: Any
    make: Callable[[], Any]
    is_plain: bool = False
    """Whether the floor sends it with msgpack. Otherwise it uses pickle."""
    batch: int = 8
    """The number of items in a stream, and of keys in a request for many."""


# Rows run in this order. Large values come last, because they leave the allocator with memory that spares later rows
# their page faults.
VALUES = {
    "small": Value(bytes, lambda: noise(64), is_plain=True, batch=1_000),
    "dataclass": Value(Product, lambda: Product(**fields(1)), batch=1_000),
    "model": Value(ProductModel, lambda: ProductModel(**fields(1)), batch=1_000),
    "floats10": Value(list[float], lambda: [n / 7 for n in range(10)], is_plain=True, batch=1_000),
    "floats50k": Value(list[float], lambda: [n / 7 for n in range(50_000)], is_plain=True),
    "pairs10k": Value(list[tuple[int, float]], lambda: [(n, n / 7) for n in range(10_000)]),
    "intkeys10k": Value(dict[int, float], lambda: {n: n / 7 for n in range(10_000)}),
    "dicts10k": Value(list[dict[str, Any]], lambda: [user(n) for n in range(10_000)], is_plain=True),
    "dataclasses1k": Value(list[Product], lambda: [Product(**fields(n)) for n in range(1_000)]),
    "dataclasses10k": Value(list[Line], lambda: [Line("ada", f"text {n}") for n in range(10_000)]),
    "models1k": Value(list[ProductModel], lambda: [ProductModel(**fields(n)) for n in range(1_000)]),
    "messages1k": Value(list[ProductMessage], lambda: [ProductMessage(**fields(n)) for n in range(1_000)]),
    **{name: Value(*shape) for name, shape in SHAPES.items()},
    "bytes64KiB": Value(bytes, lambda: noise(64 * KIB), batch=64),
    "list512x1KiB": Value(list[bytes], lambda: [noise(KIB, n) for n in range(512)], is_plain=True),
    "bytes512KiB": Value(bytes, lambda: noise(512 * KIB)),
    "array512KiB": Value(np.ndarray, lambda: np.arange(65_536.0)),
    "bytes1MiB": Value(bytes, lambda: noise(MIB)),
    "list64x64KiB": Value(list[bytes], lambda: [noise(64 * KIB, n) for n in range(64)]),
    "bytes10MB": Value(bytes, lambda: noise(10_000_000)),
    "array50MB": Value(np.ndarray, lambda: np.arange(6_250_000.0)),
}


@cache
def value_of(name: str) -> Any:
    return VALUES[name].make()


def batch_of(name: str) -> dict[str, Any]:
    """Return the keys and values of a request for many keys."""
    return {f"key{n:05}": value_of(name) for n in range(VALUES[name].batch)}


def type_of(name: str) -> Any:
    """Return the ``type=`` of a topic, cache or store. Bytes need none."""
    return None if VALUES[name].hint is bytes else VALUES[name].hint


def is_same(arrived: Any, sent: Any) -> bool:
    """Compare two values. The floor delivers long bytes as a memoryview."""
    if isinstance(sent, np.ndarray):
        return isinstance(arrived, np.ndarray) and arrived.dtype == sent.dtype and np.array_equal(arrived, sent)
    if isinstance(arrived, memoryview):
        arrived = bytes(arrived)
    if (
        isinstance(arrived, list)
        and isinstance(sent, list)
        and arrived
        and isinstance(arrived[0], memoryview | np.ndarray)
    ):
        return len(arrived) == len(sent) and all(map(is_same, arrived, sent, strict=True))
    return bool(arrived == sent)


class Inbox:
    """Counts the messages that get no reply, and keeps the last one."""

    def __init__(self) -> None:
        self.count = 0
        self.last: Any = None

    def take(self, value: Any) -> None:
        """Receive a message."""
        self.count += 1
        self.last = value

    async def wait(self, count: int) -> None:
        """Wait until so many messages have arrived."""
        while self.count < count:
            await asyncio.sleep(0.001)

    def holds(self, name: str, count: int) -> bool:
        """Return whether exactly so many messages have arrived, and the last was that value. Then start afresh."""
        is_right = self.count == count and is_same(self.last, value_of(name))
        self.count, self.last = 0, None
        return is_right
