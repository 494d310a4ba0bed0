"""Checks that a node is used only from its own event loop, thread and process."""

import os
from asyncio import current_task, get_running_loop
from threading import get_ident

from clusterkit.base.system.forks import check_may_open, give_up_in_children
from clusterkit.errors import UsageError


class Home:
    """The event loop, thread and process in which the node ``name`` runs. Create this object there.

    >>> import asyncio
    >>> async def main():
    ...     home = Home("a")
    ...     home.check()
    ...     home.close()
    ...     home.check()
    >>> asyncio.run(main())
    Traceback (most recent call last):
    clusterkit.errors.UsageError: node a is closed
    """

    def __init__(self, name: str) -> None:
        check_may_open()
        self.loop = get_running_loop()
        self.is_closed = False
        self._name = name
        self._process = os.getpid()
        self.thread = get_ident()
        """The loop's thread, or 0 once nothing can be sent any more."""
        give_up_in_children(self)

    def check(self) -> None:
        """Raise `UsageError` if the node is closed, or if the caller runs in another loop, thread or process."""
        if self.is_closed:
            raise UsageError(f"node {self._name} is closed")
        self.check_loop()

    def check_sender(self) -> None:
        """Like `check`, but trust a task of the loop that runs in `thread`. The kernel's senders have this inline.

        That is cheaper than `check_loop`, which makes a system call for the process id.
        """
        if get_ident() != self.thread or current_task(self.loop) is None:
            self.check()

    def check_loop(self) -> None:
        """Raise `UsageError` unless the node's own loop runs, in the node's own process."""
        try:
            if os.getpid() == self._process and get_running_loop() is self.loop:
                return
        except RuntimeError:  # no loop runs in this thread
            pass
        if (here := os.getpid()) != self._process:
            raise UsageError(
                f"node {self._name} runs in process {self._process}, which forked this process ({here}): "
                "open a new Node here, with its own name"
            )
        raise UsageError(
            f"node {self._name} runs on another event loop: use it only from that loop, not from other threads"
        )

    def close(self) -> None:
        """Refuse everything from now on."""
        self.is_closed = True
        self.thread = 0

    def give_up(self) -> None:
        """Make all further use of the node fail. Call this in a forked child process."""
        self.thread = 0
