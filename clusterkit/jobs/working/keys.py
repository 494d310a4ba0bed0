"""The checks of a job's keys that a worker makes before it claims the job."""

import logging
from functools import partial

from clusterkit.base.foreign_errors import name_of, text_of
from clusterkit.base.system.logs import warn_once
from clusterkit.jobs.declaring.definition import JobType
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.records import JobRecord
from clusterkit.jobs.running.context import storable
from clusterkit.jobs.running.django import in_request_thread

logger = logging.getLogger("clusterkit.jobs")

_MAX_ERROR = 500  # characters


async def with_current_key(kind: JobType, job_id: str, record: JobRecord) -> JobRecord:
    """Return ``record`` with the ``concurrency_key`` that this worker computes from the job's arguments.

    If computing the key fails, the record keeps its stored key. A record without a key gets the error instead, and the
    job's attempt then refuses to call the function.
    """
    if not kind.options.key_limit:
        return transitions.with_key(record, "")
    compute = partial(kind.key_in, record.args, record.kwargs, record.orders)
    try:
        try:
            key = compute()
        except Exception:  # noqa: BLE001 - Django's ORM refuses to work on an event loop
            key = await in_request_thread(compute)
    except Exception as error:  # noqa: BLE001 - the program's code
        problem = storable(f"its concurrency_key cannot be computed: {name_of(error)}: {text_of(error)}", _MAX_ERROR)
        if not record.key:
            return record._replace(has_no_key=False, error=problem)
        logger.warning("job %s (%s) keeps the key that it has, since %s", job_id, kind.name, problem)
        return record
    return transitions.with_key(record, key)._replace(has_no_key=not key)


def warn_of_missing_unique_key(kind: JobType, record: JobRecord) -> None:
    """Warn, once for each function, if a job has no unique key. Call this only if the function is declared unique.

    A job of a schedule and a child job get no warning.
    """
    if not (record.unique or record.schedule or record.parent):
        warn_once(
            logger,
            "a job named %s was enqueued without its unique key, by name or by earlier code, so it may be a duplicate."
            " Enqueue the function itself, or give submit() unique=True or a unique_key",
            kind.name,
            key=kind,
        )
