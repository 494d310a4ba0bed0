"""Lets children share the program's resource tracker, the process of `multiprocessing` that frees shared memory.

A tracker of a child's own would take the program's shared memory for a leak, and delete it when the child ends.

Most programs never need a tracker, and so should not pay for its process. Until the program imports the tracker's
module, its children therefore get a pipe to the program, which starts the tracker when it first has to pass a line on.
"""

import asyncio
import os
import sys
from contextlib import suppress
from importlib import import_module

from clusterkit.core.processes.program import python

_MODULE = "multiprocessing.resource_tracker"


def _tracker_descriptor() -> int:
    """Return the descriptor of this process's tracker, and start the tracker unless it is running."""
    python()  # which it runs on
    return int(import_module(_MODULE).getfd())


class TrackerPipe:
    """The way from the children of one nursery to the program's tracker."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        self._loop.add_reader(self._reader, self._pass_on)

    def for_child(self) -> list[int]:
        """Return the descriptor for a new child. There is none in a frozen program, which cannot start a tracker."""
        if getattr(sys, "frozen", False):
            return []
        return [_tracker_descriptor() if _MODULE in sys.modules else self._writer]

    def close(self) -> None:
        """Close the pipe, after the last child has ended."""
        if self._loop.remove_reader(self._reader):
            self._pass_on()
            os.close(self._reader)
            os.close(self._writer)

    def _pass_on(self) -> None:
        with suppress(BlockingIOError):
            lines = os.read(self._reader, 1 << 20)
            os.write(_tracker_descriptor(), lines)
