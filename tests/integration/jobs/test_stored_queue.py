"""A queue that was stored with job format 2 and the first index continues where it stopped.

`samples/queue_2.sqlite.gz` was made with the jobs below. The parent has stored a step and waits for three children, whose
name is paused. The file also has the record of a rate limit and a job that is done.
"""

import gzip
from pathlib import Path

import pytest

from clusterkit import Node, current_job, job

SAMPLE = Path(__file__).parent / "samples" / "queue_2.sqlite.gz"
FIFTY_YEARS = 50 * 365 * 86_400
charged = []


def charge(order: str) -> int:
    charged.append(order)
    return 1990


@job(name="label", concurrency_key="parcel")
async def label(parcel: str) -> str:
    return parcel.upper()


@job(name="fulfil", rate_limit=(100, 60))
async def fulfil(order: str) -> list[int | str]:
    run = current_job()
    return [await run.step("charge", charge, order), *await run.map("labels", label, ["a", "b", "c"])]


@job(name="note", keep_result=FIFTY_YEARS)
async def note(text: str) -> str:
    return text


@pytest.mark.stored
async def test_a_stored_parent_resumes_after_its_paused_children(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    (tmp_path / "shop.db").write_bytes(gzip.decompress(SAMPLE.read_bytes()))
    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db") as node:
        counts = {row.name: (row.scheduled, row.waiting, row.done, row.paused) for row in await node.jobs.counts()}
        assert counts == {"fulfil": (1, 0, 0, False), "label": (0, 3, 0, True), "note": (0, 0, 1, False)}
        assert await node.jobs.handle("note-1", note).result(30) == "kept"
        node.jobs.work(fulfil, label)
        await node.jobs.resume(label)
        assert await node.jobs.handle("order-7", fulfil).result(60) == [1990, "A", "B", "C"]
    assert charged == []
