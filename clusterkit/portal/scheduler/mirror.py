"""A copy of the keys below one prefix, kept up to date by a watch."""

import asyncio
import logging
from collections.abc import Callable

from clusterkit.errors import ClusterError
from clusterkit.portal.keys import PortalKeys
from clusterkit.runtime import wait_for_event
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Synced

_RETRY = 0.5  # seconds
logger = logging.getLogger("clusterkit.scheduler")


class Mirror[T]:
    """A local copy of the values whose keys begin with ``prefix``, indexed by the rest of the key.

    ``read`` parses a value, and returns None if the value should be ignored. ``changed`` is called when the copy is
    complete, and after each later change.
    """

    def __init__(
        self, keys: PortalKeys, prefix: str, read: Callable[[str], T | None], changed: Callable[[], object]
    ) -> None:
        self._keys = keys
        self._prefix = prefix
        self._read = read
        self._changed = changed
        self.values: dict[str, T] = {}
        self.versions: dict[str, str] = {}
        self.is_complete = False
        """Whether all the values that existed at the start have arrived."""
        self.failure = ""
        """Why the copy is out of date; empty while the watch works."""

    async def run(self) -> None:
        """Follow the changes until cancelled."""
        while True:
            try:
                await self._follow()
            except (ClusterError, OSError) as error:
                logger.debug("the watch of %s* ended: %s", self._prefix, error)
                self.failure = str(error) or "timeout"
            await asyncio.sleep(_RETRY)

    async def _follow(self) -> None:
        # Each watch begins with the whole state. Collect it aside, so that readers never see a partial copy.
        values: dict[str, T] = {}
        versions: dict[str, str] = {}
        async with self._keys.watch(self._prefix) as changes:
            async for change in changes:
                match change:
                    case KeyPut(key, text, version):
                        name, value = key.removeprefix(self._prefix), self._read(text) if key != self._prefix else None
                        versions[name] = version
                        if value is None:
                            values.pop(name, None)
                        else:
                            values[name] = value
                    case KeyDeleted(key):
                        values.pop(key.removeprefix(self._prefix), None)
                        versions.pop(key.removeprefix(self._prefix), None)
                    case Synced():  # the previous values are kept until this point
                        self.values, self.versions, self.is_complete = values, versions, True
                        self.failure = ""

                if self.values is values:  # `Synced` has arrived
                    self._changed()


async def wait(event: asyncio.Event, timeout: float) -> None:
    """Wait up to ``timeout`` seconds for an event, and clear it."""
    await wait_for_event(event, timeout)
    event.clear()
