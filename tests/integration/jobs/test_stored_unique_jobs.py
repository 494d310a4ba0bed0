"""Unique and expiring jobs that were stored in their first format keep their keys and deadlines.

`samples/unique_1.sqlite.gz` was made with the jobs below. The digest of arguments is part of that format.

`samples/unique_2.sqlite.gz` has two jobs with the same key and headers. Release 0.12.0 stored "former", without a
digest of the headers in its key. "tenant" has that digest.
"""

import gzip
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import pytest

from clusterkit import Node, RetryJob, job

SAMPLE = Path(__file__).parent / "samples" / "unique_1.sqlite.gz"
FIFTY_YEARS = 50 * 365 * 86_400
FAR = datetime(2100, 1, 1, tzinfo=UTC)
QUERY = {"b": 1.5, "é": 2}, {8, 0}, date(2026, 1, 7), Decimal("1.50")


@job(name="render", unique_key="page", keep_result=FIFTY_YEARS)
async def render(page: int, text: str = "") -> str:
    if text == "fails":
        raise RetryJob(3_600)
    return text


@job(name="find", unique=True)
async def find(weights: dict[str, float], tags: set[int], day: date, price: Decimal) -> None:
    pass


@pytest.mark.stored
async def test_stored_keys_and_deadlines_still_count(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    (tmp_path / "shop.db").write_bytes(gzip.decompress(SAMPLE.read_bytes()))
    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db") as node:
        jobs = node.jobs
        counts = {row.name: (row.waiting, row.expired) for row in await jobs.counts()}
        assert counts == {"find": (1, 0), "render": (2, 2)}
        assert [info.id async for info in jobs.list(state="expired")] == ["expired", "overdue"]
        assert (await jobs.handle("in time").info()).expires_at == FAR
        assert (await jobs.enqueue(find, *QUERY)).id == "by arguments"
        assert (await jobs.submit(render, [7, "final"], replace=True)).id == "by key"
        jobs.work(render)
        assert await jobs.handle("by key").result(60) == "final"


@pytest.mark.stored
async def test_stored_keys_with_and_without_a_digest_of_headers_still_count(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    (tmp_path / "shop.db").write_bytes(gzip.decompress(SAMPLE.with_name("unique_2.sqlite.gz").read_bytes()))
    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db") as node:
        jobs, headers = node.jobs, {"tenant": "é", "baggage": "plan=gold,sentry-trace_id=2"}
        assert (await jobs.submit(render, [7], headers=headers)).id == "tenant"
        assert not (await jobs.submit(render, [7], headers={"tenant": "bob"})).is_duplicate
        jobs.work(render)
        assert [await jobs.handle(name).result(60) for name in ("former", "tenant")] == ["former", "tenant"]


@pytest.mark.stored
async def test_a_stored_turn_holds_back_a_newer_job(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db") as node:
        store = node.store("clusterkit.jobs")
        older = await node.jobs.submit(render, [7, "fails"], id="older")
        node.jobs.work(render)
        async for info in older.watch():
            if info.state == "scheduled":
                break
        await store.delete("unique/render\t7")  # as if the next call had come while the job ran
        await store.put("unique/\trender\t7", [1, "older", ""])
        newer = await node.jobs.submit(render, [7, "newer"])
        async for info in newer.watch():
            assert not info.attempts
            if info.state == "scheduled":
                break
        await older.cancel()
        assert await newer.result(60) == "newer"
