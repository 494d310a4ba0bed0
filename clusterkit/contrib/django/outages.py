"""The cache's option ``IGNORE_EXCEPTIONS``: while the storage is unavailable, reads miss and writes are dropped.

Rules:

- Only failures of the storage are ignored. Mistakes in the settings or in a call are raised.
- A failed request usually takes seconds, and a page may make dozens. So after two slow failures in a row, calls are skipped
  for as long as a probe in the background gets no answer.
- The probe ends when nobody uses the cache, so a call is never skipped because of an outage that has long been over.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from clusterkit.base.system.forks import give_up_in_children, notice_fork
from clusterkit.base.warning_limit import WarningLimit
from clusterkit.contrib.access import StoreAccess
from clusterkit.errors import ClusterError, JoinError, OperationError, ProtocolError
from clusterkit.runtime import machine_time
from clusterkit.sync import loop

T = TypeVar("T")

logger = logging.getLogger("clusterkit.contrib")

_OUTAGES = (OperationError, JoinError, ProtocolError)
_MISTAKES = (ValueError, TypeError)  # as `ConfigError` and `MessageTooLarge` are
_SLOW = 0.5  # seconds
_PROBE_INTERVAL = 0.1  # seconds
_LOG_INTERVAL = 60.0  # seconds


class Outages:
    """Replaces the failures of a store by fallback values. Each cache has one per process, for all its threads."""

    def __init__(self, store: StoreAccess) -> None:
        self._store = store
        self.give_up()
        give_up_in_children(self)

    def give_up(self) -> None:
        """Reset the state, as a forked child does."""
        self._slow_failures = 0  # in a row
        self._is_probing = False
        self._has_skipped = False  # since the last probe began
        self._warnings = WarningLimit(interval=_LOG_INTERVAL)

    def call(self, function: Callable[[], T], fallback: T) -> T:
        """Return the result of a function that uses the store, or ``fallback``."""
        if self._skips():
            return fallback
        began = machine_time()
        try:
            result = function()
        except _OUTAGES as error:
            if isinstance(error, _MISTAKES):
                raise
            self._failed(error, began)
            return fallback
        self._slow_failures = 0
        return result

    async def acall(self, function: Callable[[], Awaitable[T]], fallback: T) -> T:
        """Do what `call` does, for a coroutine function."""
        if self._skips():
            return fallback
        began = machine_time()
        try:
            result = await function()
        except _OUTAGES as error:
            if isinstance(error, _MISTAKES):
                raise
            self._failed(error, began)
            return fallback
        self._slow_failures = 0
        return result

    def _skips(self) -> bool:
        notice_fork()
        self._has_skipped = self._is_probing
        return self._is_probing

    def _failed(self, error: ClusterError, began: float) -> None:
        self._log(error)
        self._slow_failures += machine_time() - began >= _SLOW
        if self._slow_failures >= 2 and not self._is_probing:
            self._is_probing = True
            try:
                loop.start(self._probe())
            except ClusterError:  # the process is exiting
                self._is_probing = False

    def _log(self, error: ClusterError) -> None:
        if self._warnings.allows(now=machine_time()):
            name = self._store.name
            logger.warning("the cache %r is unavailable, so reads miss and writes are dropped: %s", name, error)

    async def _probe(self) -> None:
        """Read a key repeatedly until the store answers.

        Stop early if no call to the store was skipped since the previous read began.
        """
        try:
            while True:
                self._has_skipped = False
                try:
                    await self._store.arun(lambda store: store.item("probe"))
                except ClusterError as error:
                    self._log(error)
                else:
                    self._slow_failures = 0
                    return
                await asyncio.sleep(_PROBE_INTERVAL)
                if not self._has_skipped:
                    return
        finally:
            self._is_probing = False
