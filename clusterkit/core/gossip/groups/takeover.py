"""Decides when a worker takes and releases the state directory that it shares with the other workers of its machine.

Only a file lock decides who holds the directory. The ring merely indicates when an attempt is worthwhile, so a wrong
suspicion or a paused holder never leads to two holders. A worker outside the group's ring cannot serve the others. It
therefore does not take the directory, and releases it if another worker is waiting. The same holds for a *spare*:
a node that leaves the directory to another node of its process.
"""

import asyncio
import logging

from clusterkit.base.backoff import Backoff
from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.events import LinkDown
from clusterkit.errors import StateError
from clusterkit.runtime import NoThread, Tasks, on_beat, wait_for_event

logger = logging.getLogger("clusterkit.ring")

_FIRST_RETRY, _LAST_RETRY = 0.01, 0.5  # seconds: a holder's lock is released shortly after the ring notices its exit
_WHILE_LEAVING = 0.1  # seconds between the attempts of a leaving worker, so that a staying worker is usually first


class Takeover:
    """Follows the ring for the shared directory of the worker ``name``, until `aclose`."""

    def __init__(self, ring: GossipRing, name: str, parent: Tasks) -> None:
        assert ring.state_directory.shared is not None
        self._ring = ring
        self._name = name
        self._directory = ring.state_directory
        self._shared = ring.state_directory.shared
        self._has_changed = asyncio.Event()
        self._warnings = WarningLimit(size=1)
        self._unfollow = [ring.own_metadata.follow(self._ring_changed), ring.on(LinkDown, self._ring_changed)]
        self._tasks = Tasks(f"directory/{name}", parent)
        self._tasks.spawn(self._run(), "takeover")

    @property
    def _is_member(self) -> bool:
        return self._ring.id == self._shared.group

    def _ring_changed(self, _: object) -> None:
        if not self._is_member:
            self._directory.is_leaving = False  # it has left, and may join again
        self._has_changed.set()

    async def _run(self) -> None:
        backoff = Backoff(_FIRST_RETRY, _LAST_RETRY)
        while True:
            self._has_changed.clear()
            await self._look()
            await asyncio.sleep(_WHILE_LEAVING if self._directory.is_leaving else _FIRST_RETRY)
            delay = backoff.next()
            if not self._directory.is_leaving:
                await wait_for_event(self._has_changed, on_beat(delay))
            if self._has_changed.is_set():
                backoff.reset()

    async def _look(self) -> None:
        """Tell the other workers whether this worker wants the directory, and try to take or release it."""
        directory, shared = self._directory, self._shared
        former_note = shared.note
        is_wanted = self._is_member and not directory.is_spare
        if not is_wanted:
            shared.withdraw()
        elif not directory.is_leaving:
            shared.stay()
        if directory.keeps == is_wanted:
            return

        try:
            await (directory.take_over() if is_wanted else directory.let_go())
        except (StateError, NoThread) as error:
            if self._warnings.allows(str(error)):
                logger.error("node %s cannot take over or release its state directory: %s", self._name, error)
        if directory.keeps and is_wanted:
            logger.info("node %s has taken over the state directory %s", self._name, shared.path)
        if shared.note != former_note:
            self._ring.own_metadata.changed(self._name)  # the store publishes parts of it

    async def aclose(self) -> None:
        """Stop. A takeover that has begun is completed."""
        for unfollow in self._unfollow:
            unfollow()
        await self._tasks.aclose()
