"""Exports a child's spans between its attempts, because the next attempt may end with SIGKILL.

An exporter may be slow or unreachable, so it runs in a thread, and the child waits only for a limited time:

- After a failure it waits for up to `_TIMEOUT`, unless an export has already outlasted that and has not ended since.
- After any other attempt it waits likewise. But once it has waited for `_ALLOWANCE` in all, it spends no more than
  `_SHARE` of its time on waiting. If it does not wait, the export follows within `_DELAY`, together with the spans of
  the next attempts.
"""

import threading
from contextlib import suppress

from clusterkit.base.trackers import EXPORTERS
from clusterkit.runtime import machine_time

_TIMEOUT = 2.0  # seconds
_DELAY = 0.2  # seconds
_ALLOWANCE = 0.25  # seconds
_SHARE = 0.02


class Exporting:
    """The exports of one child.

    Requests for an export are numbered. An export serves all requests that were made before it began.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._wanted = self._awaited = self._done = 0
        self._paid_at = 0.0  # in `machine_time`: when the waiting so far will be within its share

    def begin(self, *, has_failed: bool) -> bool:
        """Request an export of the ended spans, and return whether the caller should `wait` for the export."""
        if not EXPORTERS:
            return False
        with self._changed:
            if not self._wanted:
                threading.Thread(target=self._serve, name="clusterkit/export", daemon=True).start()
            self._wanted += 1
            is_affordable = self._paid_at < machine_time() + _ALLOWANCE / _SHARE
            if is_awaited := self._done >= self._awaited and (has_failed or is_affordable):
                self._awaited = self._wanted
            self._changed.notify_all()
        return is_awaited

    def wait(self) -> None:
        """Block until the export has ended, or for `_TIMEOUT`."""
        began = machine_time()
        with self._changed:
            self._changed.wait_for(lambda: self._done >= self._awaited, _TIMEOUT)
        self._paid_at = min(max(self._paid_at, began) + (machine_time() - began) / _SHARE, began + _TIMEOUT / _SHARE)

    def _serve(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._wanted > self._done)
                self._changed.wait_for(lambda: self._awaited > self._done, _DELAY)
                wanted = self._wanted
            for export in list(EXPORTERS):
                with suppress(Exception):  # the SDK logs its own failures
                    export()
            with self._changed:
                self._done = wanted
                self._changed.notify_all()
