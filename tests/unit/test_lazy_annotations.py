"""Annotations may name what is imported for type checkers only. They need no quotes."""

import sys
from importlib import import_module

import pytest

from clusterkit import Node

SOURCE = """
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING

from clusterkit import GenServer, call, cast

if TYPE_CHECKING:
    from nowhere import Unknown

@dataclass
class Line:
    day: date
    note: Unknown = None

class Cart(GenServer):
    count: int = 0

    def __init__(self, database: Unknown = None) -> None:
        self._database = database

    @call
    async def add(self, line: Line, extra: Unknown = None) -> Unknown:
        self.count += 1
        return line.day.year + self.count

    @cast
    async def drop(self, extra: Unknown) -> None: ...

async def job(lock: Unknown) -> None: ...

def make(database: Unknown = None) -> Cart:
    return Cart(database)

def increment(value: Unknown) -> Unknown:
    return (value or 0) + 1

"""


@pytest.fixture
def program(tmp_path, monkeypatch):
    (tmp_path / "lazy_program.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    yield import_module("lazy_program")
    del sys.modules["lazy_program"]


async def test_actors_jobs_and_callbacks_may_have_unresolvable_annotations(program):
    line = program.Line(program.date(2000, 1, 1))
    async with Node("lazy") as node, Node("lazy") as other:
        await node.start(program.Cart(), name="cart")
        assert await other.ref(program.Cart, "cart", on=node.id).proxy.add(line) == 2001
        await other.aclose()
        assert await node.actors(program.Cart, factory=program.make)["ada"].add(line) == 2001
        assert await node.once("nightly", program.job)
        await node.store("counts").update("key", program.increment)
        assert await node.store("counts").get("key") == 1
