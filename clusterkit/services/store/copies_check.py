"""Refuses to use a store with a different ``copies`` from the one under which its data was written.

Each number of copies has its own partitions, so such a store would look empty. The check must never obstruct an
operation that would work. It refuses only when it is certain, and only the first operations wait for it, briefly.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ClusterError, ConfigError
from clusterkit.runtime import Tasks, now
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.routing.pages import Scope

_MAX_WAIT = 1.0  # seconds
_SHARE = 0.2  # of an operation's timeout, if that is less


async def find_other_copies(backend: Backend, name: str, copies: int, in_use: Sequence[int] | None = None) -> list[int]:
    """Return the numbers of copies, other than ``copies``, under which the store ``name`` has data.

    The result is empty if the store also has data under ``copies``. ``in_use`` lists the numbers to try, and defaults
    to `Backend.copies_in_use`, which is only a quick guess. Raises `NoQuorum`.
    """
    in_use = await backend.copies_in_use() if in_use is None else in_use
    others = [number for number in in_use if number != copies]
    if not others or await has_data(backend, name, copies):
        return []
    answers = await asyncio.gather(*(has_data(backend, name, number) for number in others), return_exceptions=True)
    if found := [number for number, answer in zip(others, answers, strict=True) if answer is True]:
        return found
    if errors := [answer for answer in answers if isinstance(answer, BaseException)]:
        raise errors[0]
    return []


async def has_data(backend: Backend, name: str, copies: int) -> bool:
    """Return whether a store has any key under this number of copies. Raises `NoQuorum`."""
    page = await backend.page(Scope(copies, f"{name}\0"), "")
    return bool(page.updates or page.last)


def wrong_copies(name: str, copies: int, found: list[int]) -> ConfigError:
    """Return the error for a store that has its data under other numbers of copies."""
    return ConfigError(
        f"store {name!r} has its data under copies={' and '.join(map(str, found))},"
        f" and would be empty with copies={copies}:"
        f" use copies={found[0]} (--copies on the command line), or another name"
    )


class CopiesCheck:
    """Checks, on one node, that the store ``name`` does not have its data under a number other than ``copies``."""

    def __init__(self, kernel: Kernel, backend: Backend, tasks: Tasks, name: str, copies: int) -> None:
        self.has_passed = False
        self.orders: dict[object, bool] = {}
        """For each type whose named tuples were compared with the store's record: whether they are recorded."""
        self._kernel = kernel
        self._backend = backend
        self._tasks = tasks
        self._name = name
        self._copies = copies
        self._task: asyncio.Task[None] | None = None
        self._found: list[int] = []
        self._first_began = inf
        self._has_probed = False
        self._is_stopped = False

    async def confirm(self, probe: KeyOperation | None, timeout: float | None) -> float:
        """Raise `ConfigError` if the store has its data under another number of copies.

        Otherwise return the seconds of ``timeout`` that remain for the caller's operation.

        If the check gets no quick answer, the cluster may still be starting. In that case this method runs ``probe``, a
        read in the partition that the operation needs. The probe waits as the operation would, and raises the same
        error. The check then gets one more chance. ``probe`` is None for operations that need no quorum.
        """
        self._kernel.check_loop()
        if timeout is None and probe is not None:
            # The default timeout is too short for a large ring to form.
            timeout = self._kernel.config.call_timeout + (await self._backend.wait_for_members() or 0.0)
        timeout = self._kernel.config.call_timeout if timeout is None else timeout
        began, wait = now(), min(_MAX_WAIT, _SHARE * timeout)
        self._first_began = min(self._first_began, began)
        if self._found or (not self._has_probed if probe is not None else began < self._first_began + wait):
            await self._wait(wait)
            if not (self.has_passed or self._found) and probe is not None:
                if (await self._backend.do(probe, max(wait, began + timeout - now()))).packed is not None:
                    self.has_passed = True
                else:
                    await self._wait(wait)
                self._has_probed = True
        elif self._has_probed and self._task is not None and self._task.done():
            self.has_passed = True  # the check has ended without an answer
        if self._found and not self.has_passed:
            raise wrong_copies(self._name, self._copies, self._found)
        return max(2 * wait, began + timeout - now())

    def stop(self) -> None:
        """Start no more tasks, because the node is closing. An earlier refusal remains in force."""
        self._is_stopped = True
        self.has_passed = not self._found

    async def _wait(self, timeout: float) -> None:
        if self._is_stopped:
            return
        if self._task is None or self._task.done():
            self._task = self._tasks.spawn(self._decide(), self._name)
        await asyncio.wait({self._task}, timeout=timeout)

    async def _decide(self) -> None:
        with suppress(ClusterError):
            self._found = await find_other_copies(self._backend, self._name, self._copies)
            self.has_passed = self.has_passed or not self._found
