"""A job with steps continues through an upgrade and a rollback, and only the steps with digests are compared."""

import pytest

from tests.integration.support.store_members import run_release, unpack_previous
from tests.support.pages import ROOT

pytestmark = pytest.mark.slow

PROGRAM = """
import pathlib, sys, time
from clusterkit import current_job, job, sync

folder, turn = pathlib.Path(sys.argv[1]), int(sys.argv[2])

def note(numbers: list[int], _turn: int) -> list[int]:
    numbers.append(len(numbers))
    with (folder / "log").open("a") as file:
        print(numbers[-1], file=file)
    return numbers

@job
def count() -> list[int]:
    numbers = []
    for number in range(4):
        current_job().wait("turn")
        # The steps of the previous release get another argument in each process.
        numbers = current_job().step("note", note, numbers, 0 if number % 2 else turn)
    return numbers

with sync.Node("shop", database=f"sqlite:///{folder}/jobs.db") as node:
    node.jobs.work(count)
    handle = node.jobs.enqueue(count, id="count")
    handle.send("turn")
    while sum(step.kind == "step" for step in handle.steps()) <= turn:
        assert handle.info().state != "failed", handle.info().error
        time.sleep(0.02)
    assert turn < 3 or handle.result(60) == [0, 1, 2, 3]
"""


async def test_each_release_continues_the_steps_of_the_other(tmp_path):
    previous = unpack_previous(tmp_path / "previous")
    for turn, release in enumerate([previous, ROOT, previous, ROOT]):
        await run_release(release, "-c", PROGRAM, str(tmp_path), str(turn))
    assert (tmp_path / "log").read_text().split() == ["0", "1", "2", "3"]
