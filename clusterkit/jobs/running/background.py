"""The blocking functions that an ``async`` job has started with ``in_background``, and for which its attempt waits."""

import logging
from collections.abc import Callable
from contextvars import copy_context
from functools import partial

from clusterkit.runtime import Threads

logger = logging.getLogger("clusterkit.jobs")


class Background:
    """Calls the functions of one attempt in one thread, in order. They are called even if the attempt is cancelled."""

    def __init__(self, job_id: str) -> None:
        self._job_id = job_id
        self._thread = Threads(1, "clusterkit/job_background")
        self._errors: list[BaseException] = []

    def start(self, function: Callable[[], object]) -> None:
        """Call ``function`` in the background thread, in a copy of the caller's context."""
        self._thread.start(partial(copy_context().run, self._call, function))

    def _call(self, function: Callable[[], object]) -> None:
        try:
            function()
        except BaseException as error:  # noqa: BLE001 - `finish` raises the first one
            logger.error("work that job %s has left to the background has failed: %r", self._job_id, error)
            self._errors.append(error)

    async def finish(self, *, raises: bool) -> None:
        """Wait until all functions have returned. With ``raises``, then raise the first of their exceptions."""
        await self._thread.run_outside(lambda: None)
        if raises and self._errors:
            raise self._errors[0]
