"""A process that only runs jobs: what ``clusterkit jobs work`` and Django's management command share.

The worker is the process's shared node, so a `clusterkit.sync.Node` or a back end in a module of jobs is the same member.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from inspect import getattr_static, unwrap
from types import ModuleType
from typing import Any

from clusterkit.base.text import counted
from clusterkit.errors import ClusterError, ConfigError, UnknownJob
from clusterkit.jobs.declaring.declarations import DEFAULT_CONCURRENCY, Declarations, Order
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.jobs.model.django_tasks import PREFIX
from clusterkit.jobs.model.queues import DEFAULT, UNSTATED, check_queue, takes
from clusterkit.node.node import Node
from clusterkit.services.store.named_storage import check_job_storage
from clusterkit.sync import cluster
from clusterkit.sync.reloading import Reloader
from clusterkit.sync.shared import SharedNode
from clusterkit.sync.worker_output import WorkerOutput

_POLL = 0.3  # seconds between two looks at the queue, or for a request of the reloader


def jobs_in(modules: Iterable[ModuleType]) -> list[Callable[..., Any]]:
    """Return the jobs that some modules define or import. Lazy objects in them are not evaluated."""
    values = (value for module in modules for value in list(vars(module).values()))
    return list(dict.fromkeys(value for value in values if getattr_static(value, "__clusterkit_job__", None)))


def run_worker(  # noqa: PLR0913 - keyword options
    shared: SharedNode,
    jobs: Sequence[Callable[..., Any]],
    *,
    concurrency: int = DEFAULT_CONCURRENCY,
    order: Order | None = None,
    only: Sequence[str] = (),
    queue: Sequence[str] = (),
    default_queue: str = DEFAULT,
    burst: bool = False,
    log_level: str | None = None,
    reloader: Reloader | None = None,
    say: Callable[[str], object],
    prepare: Callable[[Node], Awaitable[object]] | None = None,
) -> None:
    """Run jobs and their schedules until SIGINT or SIGTERM, then drain and close the node. Call it in the main thread.

    Earlier calls of ``work`` and ``cron`` on the node apply too, and the other ``jobs`` share ``concurrency`` and ``order``.
    ``only`` selects jobs by name, and ``queue`` selects further jobs by their queue. A job that names no queue is in
    ``default_queue``. With ``burst`` the worker also stops when the queue is empty, and with a ``reloader`` when the
    reloader asks for it. ``prepare`` is awaited once the node is open. ``say`` and ``log_level`` are for
    `WorkerOutput`.

    Raises `ConfigError`, and what `Node.open` raises.
    """
    declared = _select(shared.declared, jobs, concurrency, order, only)
    if only or queue:
        declared = declared.only(only, frozenset(map(check_queue, queue)), default_queue)
    if not declared.slots:
        raise ConfigError(f"the program's calls of work(queues=) leave no job for the queue {queue[0]!r}")
    retried: set[str] = set()
    limit = ""
    output = WorkerOutput(say, log_level)
    shared.forget("jobs")  # they start below, when all is prepared

    def report(_: str, measured: Mapping[str, float], job: Mapping[str, Any]) -> None:
        (retried.add if burst and job["outcome"] == "retried" else retried.discard)(job["id"])
        output.attempt_ended(measured, job)

    async def work(node: Node) -> str:
        nonlocal limit
        limit = f", or after {node.kernel.config.job_drain_limit:,.10g} s (--job-drain-timeout)"
        if prepare is not None:
            await prepare(node)
        node.telemetry.attach("clusterkit.job.stop", report)
        if reloader is not None:
            reloader.running(node.kernel.config.job_drain_limit + node.kernel.config.drain_timeout)
        check_job_storage(node)  # before the lines that say where the jobs are kept
        for line in _describe(node, declared):
            output.say(line)
        await node.jobs.declare(declared)
        empty_looks = 0
        while empty_looks < 3:  # the counts may be a moment behind, and a parent wakes a moment after its children
            await asyncio.sleep(_POLL if burst or reloader else 3_600)
            if reloader is not None and reloader.reason:
                return reloader.reason
            empty_looks = empty_looks + 1 if burst and await _is_empty(node, retried) else 0
        return "the queue is empty"

    blocking = cluster.Node(shared.group)  # so that `only_node` finds the worker from any thread
    with output:
        try:
            output.say(f"{shared.wait_for_signal(work)}: stopping when the running jobs have finished{limit}")
        finally:
            if shared.is_open:
                shared.run(Node.aclose)  # although the modules may still refer to it
            blocking.close()
            shared.close()
    output.say("stopped")


def _select(
    declared: Declarations,
    jobs: Sequence[Callable[..., Any]],
    concurrency: int,
    order: Order | None,
    only: Sequence[str],
) -> Declarations:
    """Return ``declared``, extended by each of ``jobs`` that has no slots from an earlier call of ``work``.

    Raises `ConfigError` if functions share a name, if there is no job, or if ``only`` names an unknown job.
    """
    _check_names(jobs)
    placed = {kind for slots in declared.slots.values() if not slots.is_implicit for kind in slots.kinds}
    if others := [job for job in jobs if job_type(job) not in placed]:
        declared = declared.with_work(others, concurrency, order)
    if not declared.slots:
        raise ConfigError("there are no jobs to run: decorate a function with @job")
    if unknown := [name for name in only if name not in declared.slots]:
        raise ConfigError(f"there is no job {unknown[0]!r:.200}: the jobs are {', '.join(sorted(declared.slots))}")
    return declared


def path_of(job: Callable[..., Any]) -> str:
    """Return the module and the name of a job's function."""
    function = unwrap(job)
    return f"{function.__module__}.{function.__qualname__}"


def _check_names(jobs: Sequence[Callable[..., Any]]) -> None:
    """Raise a `ConfigError` that lists all functions which share a name, so that one round of edits corrects them."""
    paths: dict[str, set[str]] = {}
    for job in jobs:
        paths.setdefault(job_type(job).name, set()).add(path_of(job))
    if shared := sorted(name for name, found in paths.items() if len(found) > 1):
        edits = [f'{path} needs @job(name="{path}")' for name in shared for path in sorted(paths[name])]
        raise ConfigError(
            f"several functions are named {' and '.join(map(repr, shared))}, because a job's name does not include its"
            f" module. Give them names of their own: {'; '.join(edits)}. If jobs are already stored under such a name,"
            " let the function that they are meant for keep it"
        )


def _describe(node: Node, declared: Declarations) -> Iterable[str]:
    where = f"in {node.database.url}" if node.database else "on the ring, since there is no database"
    yield f"worker {node.id.name} has joined {node.ring.id}; jobs are kept {where}"
    for slots in dict.fromkeys(declared.slots.values()):
        if names := sorted(kind.name for kind in slots.kinds if takes(slots.selection(kind.name), UNSTATED)):
            yield f"runs {counted(len(names), 'job')}, {slots.concurrency} at a time: {', '.join(names)}"
    selections = [pair for slots in dict.fromkeys(declared.slots.values()) for pair in slots.selections]
    for queue in sorted({queue for _, selection in selections for queue in selection} - {UNSTATED}):
        kinds = filter(None, (declared.kind_named(name) for name, selection in selections if queue in selection))
        is_named = any((kind.options.queue or DEFAULT) == queue for kind in kinds)
        is_of_tasks = any(name.startswith(PREFIX) and name.endswith(f":{queue}") for name in declared.slots)
        note = (
            "" if is_named or is_of_tasks else f", which no @job names: only submit(queue={queue!r}) puts a @job there"
        )
        yield f"takes from the queue {queue}{note}"
    for name, schedule in declared.schedules.items():
        yield f"schedule {name}: {schedule.job} at {schedule.expression} ({schedule.timezone})"


async def _is_empty(node: Node, retried: set[str]) -> bool:
    """Return whether none of this worker's jobs is running, can start, or waits for a retry after an attempt here.

    The answer is also False while the queue cannot be read.
    """
    if node.jobs._is_settling():  # noqa: SLF001 - hidden from programs
        return False
    with suppress(ClusterError):
        for row in await node.jobs._own_counts():  # noqa: SLF001 - hidden from programs
            if row.running or (row.waiting > row.unfit and not row.paused):
                return False
        for job_id in list(retried):
            with suppress(UnknownJob):
                info = await node.jobs.handle(job_id).info()
                if info.state == "scheduled" and not info.waiting_for:
                    return False
        return True
    return False
