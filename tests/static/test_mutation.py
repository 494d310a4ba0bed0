"""The mutation tool changes plain and async functions, and ends the mutants that hang."""

import asyncio
import os
import runpy
import signal
from inspect import isfunction
from types import SimpleNamespace

import pytest

from tests.support import mutation

SOURCE = '''
async def wake(event):
    """A docstring is no mutant."""
    event.set()
    await event.wait()

class Sample:
    def __init__(self):
        self.declared: int
        super().__init__()

    async def items(self, limit):
        yield limit < 3

def counter():
    count: int = 0
    def add():
        nonlocal count
        count += 1
    return add
'''


@pytest.fixture
def mutants(tmp_path, monkeypatch):
    """The function and the new code of each mutant of `SOURCE`, by its description."""
    path = tmp_path / "sample.py"
    path.write_text(SOURCE, encoding="utf-8")
    names = runpy.run_path(str(path))
    loaded = list(filter(isfunction, [*names.values(), *vars(names["Sample"]).values()]))
    collector = SimpleNamespace(get_objects=lambda: loaded, freeze=lambda: None, unfreeze=lambda: None)
    monkeypatch.setattr(mutation, "gc", collector)  # listing the objects of the whole suite would be slow
    return {text.partition(": ")[2]: (function, code) for text, function, code in mutation.mutants(path)}


def test_statements_are_deleted_and_async_functions_are_reached(mutants):
    deleted = ["event.set()", "await event.wait()", "super().__init__()", "yield (limit < 3)"]
    deleted += ["count: int = 0", "count += 1", "return add"]
    assert set(mutants) == {"limit < 3  ->  limit <= 3", *(f"{statement}  ->  pass" for statement in deleted)}


async def test_a_generator_without_its_yield_is_still_a_generator(mutants):
    items, code = mutants["yield (limit < 3)  ->  pass"]
    items.__code__ = code
    assert [item async for item in items(None, 1)] == []


@pytest.mark.parametrize(
    ("deleted", "margin", "outcome"), [("await event.wait()", 60, True), ("event.set()", 0.05, None)]
)
def test_a_mutant_is_ended_only_if_it_hangs(mutants, monkeypatch, deleted, margin, outcome):
    wake, code = mutants[f"{deleted}  ->  pass"]
    monkeypatch.setattr(mutation, "HANG_MARGIN", margin)
    monkeypatch.setattr(mutation, "passes", lambda _: asyncio.run(wake(asyncio.Event())) is None)
    baseline = mutation.Baseline(processor_time=30, real_time=0, has_passed=True, called=set())
    assert mutation.in_a_fork(mutation.survives, wake, code, [(baseline, None)]) is outcome


def test_a_process_that_a_mutant_leaves_behind_is_ended():
    def leave_a_process():
        if not os.fork():
            signal.pause()
        return "done"

    reading, writing = os.pipe()
    with os.fdopen(reading, "rb") as pipe:
        with os.fdopen(writing, "wb"):
            assert mutation.in_a_fork(leave_a_process) == "done"
        assert pipe.read() == b""  # it returns once no process has the other end
