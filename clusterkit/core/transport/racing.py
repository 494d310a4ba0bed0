"""Connects to the first of several addresses that answers (RFC 8305, "Happy Eyeballs").

Some addresses of a host name may never answer, because of a broken IPv6 route or a machine that is gone. So the next
address is tried after 250 ms, or as soon as an attempt fails. The first connection wins, and the other attempts
are cancelled.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from itertools import chain, zip_longest
from typing import Any, Protocol

from clusterkit.runtime import Tasks

HEAD_START = 0.25  # seconds, recommended by RFC 8305
Address = tuple[str, int]


class Abortable(Protocol):
    """A connection that can be dropped."""

    def abort(self) -> None:
        """Drop the connection immediately."""


def interleaved(addresses: Iterable[Address]) -> list[Address]:
    """Alternate between IPv6 and IPv4, beginning with the family that came first.

    >>> interleaved([("::1", 1), ("::2", 1), ("10.0.0.1", 1)])
    [('::1', 1), ('10.0.0.1', 1), ('::2', 1)]
    """
    addresses = list(addresses)
    first = [address for address in addresses if (":" in address[0]) == (":" in addresses[0][0])]
    second = [address for address in addresses if address not in first]
    return [address for address in chain.from_iterable(zip_longest(first, second)) if address is not None]


async def connect_first[C: Abortable](
    addresses: list[Address], connect: Callable[[str, int], Coroutine[Any, Any, C]]
) -> tuple[C, list[Address]]:
    """Return the first connection, and the other addresses that have not failed; raises the last `OSError` if all fail.

    The caller sets the timeout.
    """
    if len(addresses) == 1:
        return await connect(*addresses[0]), []

    tasks = Tasks("connect", logged=False)
    running: dict[asyncio.Task[C], Address] = {}
    left = list(addresses)
    failure = OSError("no address")
    try:
        while left or running:
            # Start one more attempt, and give it a head start over the next address.
            if left:
                address = left.pop(0)
                running[tasks.spawn(connect(*address), address[0])] = address
            await asyncio.wait(running, timeout=HEAD_START if left else None, return_when=asyncio.FIRST_COMPLETED)

            # The winner leaves `running`, so the cleanup below does not abort it.
            for task in [task for task in running if task.done()]:
                del running[task]
                try:
                    return task.result(), [*running.values(), *left]
                except OSError as error:
                    failure = error
        raise failure
    finally:
        await tasks.aclose()
        for task in running:  # others may have connected at the same moment
            if not task.cancelled() and task.exception() is None:
                task.result().abort()
