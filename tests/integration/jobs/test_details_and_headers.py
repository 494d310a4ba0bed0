"""The details of a job's progress, and the headers of ``submit``."""

import asyncio

import pytest

from clusterkit import ConfigError, MessageTooLarge, UsageError, current_job, hooks, job
from clusterkit.jobs import JobProgress
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.records import JobRecord, dump, load

WAIT = 60.0


async def test_details_use_the_room_that_the_arguments_leave_until_the_result_needs_it(start_node):
    is_seen = asyncio.Event()

    @job(retries=0)
    async def export(text: str) -> str:
        with pytest.raises(MessageTooLarge):
            current_job().progress(1, details='"' * len(text))
        with pytest.raises(ConfigError, match="details"):
            current_job().progress(1, details={})
        current_job().progress(1, details=text)
        await is_seen.wait()
        return text

    node, text = await start_node("a"), "x" * 450_000
    node.jobs.work(export)
    handle = await node.jobs.enqueue(export, text)
    async with asyncio.timeout(WAIT):
        while (progress := (await handle.info()).progress) is None:
            await asyncio.sleep(0.01)
    is_seen.set()
    assert progress.details == await handle.result(WAIT) == text
    assert (await handle.info()).progress == JobProgress(1)


async def test_a_job_reads_the_headers_of_submit_and_of_hooks(start_node):
    @job
    def read():
        return current_job().headers

    node, given = await start_node("a"), {"language": "de"}
    node.jobs.work(read)
    assert await (await node.jobs.submit(read, headers=given)).result(WAIT) == given
    with pytest.raises(UsageError, match="headers for read"):
        await node.jobs.submit(read, headers={"language": 7})
    hooks.on_send(lambda work: work.headers.update(tenant="ada"), kinds=["job"])
    [handle] = await node.jobs.enqueue_many(read, [()], headers=given)
    assert (await handle.result(WAIT), given) == ({"language": "de", "tenant": "ada"}, {"language": "de"})


@pytest.mark.stored
def test_a_stored_attempt_with_details_that_is_not_requeued_is_read():
    stored = [1, "mail", "running", b"\x90", b"", 0, 1.0, 0.0, "", 0, 1.0, 600.0, 60.0, 1, 0, "", "a/1/7!", 2.0, 0.0]
    stored += [0.0, 0.0, "PROGRESS", "", "", b'\xc1{"details":"{\\"state\\": \\"PROGRESS\\", \\"meta\\": 7}"}']
    record = load(JobRecord, "job/1/", stored)
    assert (record.details, dump(record)) == ('{"state": "PROGRESS", "meta": 7}', stored)
    assert transitions.lose(record, 3.0, 0.0).state == "failed"
