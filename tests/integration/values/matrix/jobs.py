"""The operations of job queues."""

from contextlib import suppress
from datetime import UTC, datetime

import psycopg
from sqlalchemy.orm import Session

from clusterkit import (
    UnknownJob,
    UnsupportedPayload,
)
from tests.integration.values.matrix.cells import TIMEOUT, done, listed, on_a_member, operation, raises
from tests.integration.values.matrix.forms import plain, same

QUEUED = {"priority": 1, "expires": 600, "queue": "default", "headers": {"tenant": "shop"}}


def shown(value):
    """Return a value as the descriptions of jobs, steps and schedules show it."""
    return plain(value, keeps_messages=False)


async def result_of(cell, job_id):
    """Return the result of a job that may not have been enqueued yet."""

    async def finished():
        with suppress(UnknownJob):
            return [await done(cell.via.jobs.handle(job_id, cell.app.jobs["plain"]).result(TIMEOUT))]

    return (await cell.until(finished))[0]


@operation
async def job_enqueue_info_watch_list(cell):
    handle = await done(cell.via.jobs.enqueue(cell.app.jobs["plain"], cell.second, id=cell.key))
    same(await result_of(cell, cell.key), cell.second)

    async def in_the_list():
        return [
            info
            for info in await listed(cell.via.jobs.list(cell.app.jobs["plain"], state="done"))
            if info.id == cell.key
        ]

    for info in await done(handle.info()), *await listed(handle.watch()), *await cell.until(in_the_list):
        same([*info.args, info.result], shown([cell.second, cell.second]))


@operation
async def job_submit_cancel_retry(cell):
    handle = await done(
        cell.via.jobs.submit(cell.app.jobs["plain"], [], {"value": cell.second}, id=cell.key, delay=300, **QUEUED)
    )
    same((await done(handle.info())).kwargs, {"value": shown(cell.second)})
    await done(handle.cancel())
    await done(handle.retry(accept_arguments=True, forget_failures=True, repeat_calls=True))
    same(await done(handle.result(TIMEOUT)), cell.second)


@on_a_member
async def job_enqueue_after_save(cell):
    same(await result_of(cell, await cell.app.actors(cell.via)[cell.key].order(cell.second)), cell.second)


@operation
async def job_many_concurrency_key(cell):
    handles = await done(
        cell.via.jobs.enqueue_many(cell.app.jobs["concurrency_key"], [(cell.first,), {"value": cell.second}], **QUEUED)
    )
    same([await done(handle.result(TIMEOUT)) for handle in handles], [cell.first, cell.second])


async def enqueue_both(cell, **options):
    first = await done(cell.via.jobs.submit(cell.app.jobs["plain"], [cell.first], **options))
    return [first, *await done(cell.via.jobs.enqueue_many(cell.app.jobs["plain"], [(cell.second,)], **options))]


@operation
async def job_after_a_commit(cell):
    with Session() as session, session.begin():
        handles = await enqueue_both(cell, after_commit=session)
    same([await result_of(cell, handle.id) for handle in handles], [cell.first, cell.second])


async def job_in_a_transaction(cell):
    """It needs PostgreSQL, so it has a test of its own."""
    with psycopg.connect(cell.cluster.database) as connection:
        handles = await enqueue_both(cell, connection=connection)
    same([await result_of(cell, handle.id) for handle in handles], [cell.first, cell.second])


@operation
async def job_unique(cell):
    values = (
        cell.second,
        await done(cell.app.actors(cell.via)[cell.key].echo(cell.second)),
        cell.first,
    )  # the second has travelled
    for name, options in ("unique", {}), ("unique_key", {}), ("plain", {"unique": True}):
        first = await done(cell.via.jobs.submit(cell.app.jobs[name], values[:1], delay=600, **options))
        others = await done(cell.via.jobs.enqueue_many(cell.app.jobs[name], zip(values[1:]), delay=600, **options))
        for handle in others:
            await done(handle.cancel())
        assert [handle.is_duplicate for handle in (first, *others)] == [False, True, False]


@operation
async def job_replace(cell):
    handle = await done(cell.via.jobs.enqueue(cell.app.jobs["replace"], cell.first, cell.key, delay=600))
    await done(cell.via.jobs.enqueue(cell.app.jobs["replace"], cell.second, cell.key))
    same(await done(handle.result(TIMEOUT)), cell.second)


@operation
async def job_replace_by_option(cell):
    options = {"unique_key": cell.key, "replace": True}
    handle = await done(
        cell.via.jobs.submit(cell.app.jobs["plain"], [cell.first], at=datetime(2100, 1, 1, tzinfo=UTC), **options)
    )
    await done(cell.via.jobs.enqueue_many(cell.app.jobs["plain"], [(cell.second,)], at=datetime.now(UTC), **options))
    same(await done(handle.result(TIMEOUT)), cell.second)


@operation
async def job_send_wait(cell):
    handle = await done(cell.via.jobs.enqueue(cell.app.jobs["waits"]))
    if cell.app.name in ("Box_Line_", "Result_date_"):  # a documented limit: the sender does not know the type argument
        await raises(UnsupportedPayload, lambda: handle.send("wait", cell.second))
        await done(handle.cancel())
    else:
        await done(handle.send("wait", cell.second, id="sent"))
        same(await done(handle.result(TIMEOUT)), cell.second)


@on_a_member
async def job_in_a_process(cell):
    same(await (await cell.via.jobs.enqueue(cell.app.jobs["process"], cell.second)).result(), cell.second)


@operation
async def job_step_call_map(cell):
    handle = await done(cell.via.jobs.enqueue(cell.app.jobs["steps"], cell.second))
    same(await done(handle.result(TIMEOUT)), [cell.second, cell.second, cell.first])
    same([step.result for step in await done(handle.steps()) if step.kind == "step"], [shown(cell.second)])


@operation
async def job_saved_schedule(cell):
    jobs = cell.via.jobs
    saved = await done(
        jobs.save_schedule(
            cell.key, cell.app.jobs["replace"], every=600, args=[cell.first], kwargs={"cell": ""}, paused=True
        )
    )
    same([*saved.args], [shown(cell.first)])
    await done(jobs.change_schedule(cell.key, args=[], kwargs={"value": cell.second}))
    changed = await done(jobs.change_schedule(cell.key, job=cell.app.jobs["plain"]))
    for info in changed, await done(jobs.schedule(cell.key)), *await listed(jobs.schedules(prefix=cell.key)):
        same(info.kwargs, {"value": shown(cell.second)})
    await done(jobs.remove_schedule(cell.key))


@on_a_member
async def job_of_a_schedule(cell):
    async def last_run():
        return (await cell.via.jobs.schedule(cell.key)).last_id

    await cell.via.jobs.save_schedule(cell.key, cell.app.jobs["plain"], every=600, args=[cell.second], paused=True)
    await cell.via.jobs.change_schedule(cell.key, every=1, paused=False)
    job_id = await cell.until(last_run)
    await cell.via.jobs.remove_schedule(cell.key)
    same(await result_of(cell, job_id), cell.second)


@operation(ways=["member", "blocking"])
async def job_cron(cell):
    await done(
        cell.via.jobs.cron(
            cell.app.jobs["plain"], every=86_400, name=cell.key, args=[cell.second], kwargs={"cell": cell.key}
        )
    )
    [info] = await cell.until(lambda: listed(cell.via.jobs.schedules(prefix=cell.key)))
    same([*info.args], [shown(cell.second)])
