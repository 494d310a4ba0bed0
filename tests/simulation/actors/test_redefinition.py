"""A notebook cell that runs again, or a module that is reloaded, while its node stays open."""

import asyncio
import sys
from types import ModuleType

import pytest

from clusterkit import ConfigError, GivenUp
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation

CART = """
from dataclasses import dataclass
from clusterkit import GenServer, call, cast

@dataclass
class Line:
    sku: str

class Cart(GenServer):
    lines: list[Line]

    @call
    async def add(self, line: Line) -> list[str]:
        self.lines.append(Line({}))
        return [line.sku for line in self.lines]

    @cast
    async def drop_in(self, line: Line) -> None:
        await self.add(line)
"""
JOBS = """
from clusterkit import cron, job

@cron({1!r})
@job
async def greet() -> str:
    return {0!r}
"""


@pytest.fixture
def cell(monkeypatch):
    monkeypatch.setitem(sys.modules, "notebook", module := ModuleType("notebook"))
    return lambda source: exec(source, vars(module)) or module


@pytest.mark.parametrize("name", [None, "Basket"])
async def test_a_redefined_class_takes_over_the_running_actors(cell, name):
    async with SimCluster(1) as sim:
        first = cell(CART.format("line.sku"))
        earlier, carts = first.Cart, sim["a"].actors(first.Cart, name=name)
        await carts["ada"].add(first.Line("pear"))
        second = cell(CART.format("line.sku.upper()"))
        assert await sim["a"].actors(second.Cart)["ada"].add(second.Line("plum")) == ["pear", "PLUM"]
        assert sim["a"].actors(earlier) is carts, "another module may still have the earlier class"
        assert await carts["ada"].add(second.Line("fig")) == ["pear", "PLUM", "FIG"]


async def test_a_key_that_was_given_up_works_as_soon_as_its_class_is_repaired(cell):
    async with SimCluster(1) as sim:
        broken = cell(CART.format("1 / 0"))
        for _ in range(3):
            await sim["a"].actors(broken.Cart)["ada"].drop_in(broken.Line("pear"))
        await asyncio.sleep(0.5)
        with pytest.raises(GivenUp):
            await sim["a"].actors(broken.Cart)["ada"].add(broken.Line("pear"))
        repaired = cell(CART.format("line.sku"))
        assert await sim["a"].actors(repaired.Cart)["ada"].add(repaired.Line("fig")) == ["fig"]


async def test_a_redefinition_that_cannot_be_followed_says_so_and_changes_nothing(cell):
    async with SimCluster(1) as sim:
        notebook = cell(CART.format("line.sku"))
        line, carts = notebook.Line("pear"), sim["a"].actors(notebook.Cart, factory=notebook.Cart)
        cell(CART.format("line.sku.upper()"))
        for options, words in [({"factory": notebook.Cart, "idle_timeout": 5}, "close the node"), ({}, "factory")]:
            with pytest.raises(ConfigError, match=f"redefined.*{words}"):
                sim["a"].actors(notebook.Cart, **options)
        assert await sim["a"].actors(notebook.Cart, factory=notebook.Cart)["ada"].add(notebook.Line("a")) == ["A"]
        with pytest.raises(TypeError, match="redefined"):
            await carts["ada"].add(line)


async def test_a_redefined_job_replaces_the_earlier_one_and_its_schedule(cell, caplog):
    async with SimCluster(1) as sim:
        jobs, other = sim["a"].jobs, cell("from clusterkit import job\n@job\nasync def count(): return 1").count
        jobs.work(earlier := cell(JOBS.format("hello", "0 3 * * *")).greet, other)
        assert await (await jobs.enqueue(earlier)).result() == "hello"
        greet = cell(JOBS.format("hi", "0 4 * * *")).greet
        assert [await (await jobs.enqueue(greet)).result() for _ in range(2)] == ["hello", "hello"]
        assert caplog.text.count("greet was redefined") == 1
        with pytest.raises(ConfigError, match="redefined, repeat that call"):
            jobs.work(greet)
        jobs.work(greet, other)
        assert [await (await jobs.enqueue(each)).result() for each in (greet, other)] == ["hi", 1]
        await asyncio.sleep(5)
        assert [schedule.expression for schedule in await jobs.schedules()] == ["0 4 * * *"]
        with pytest.raises(ConfigError, match="newest definition"):
            jobs.work(earlier, other)
        jobs.work(cell("@job\nasync def greet(): return 'bye'").greet, other)
        assert not jobs.declared.schedules
        assert not jobs._worker.lease.record.schedules
        assert caplog.text.count("was redefined") == 1
