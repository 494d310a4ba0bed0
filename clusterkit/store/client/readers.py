"""Asks all members that lead partitions: for the keys of a store in order, for their changes, and how its copies are."""

import asyncio
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

from clusterkit.actors.host import Host
from clusterkit.core.backoff import Backoff
from clusterkit.errors import NoQuorum, UsageError
from clusterkit.runtime import now, rng, until
from clusterkit.store.client.feed import Feed, Reader
from clusterkit.store.client.pages import Gathering, MemberPage, Page, Scope
from clusterkit.store.client.status import Report, StoreStatus, status_of
from clusterkit.store.replication.placement import USUAL_COPIES, Placement, copies_of, parts_of
from clusterkit.store.replication.views import VIEWS, Views

_FIRST_RETRY, _LAST_RETRY = 0.005, 0.25  # seconds
_GRACE = 0.5  # seconds for an answer to arrive
_REPORT = 2.0  # seconds for a report
_PATIENCE = 1.0  # seconds for the first answer of a member; then others may lead its partitions


class Readers:
    """What one node asks. ``find`` lets partitions have a leader, if they can."""

    def __init__(self, node: Host, placement: Placement, find: Callable[[Iterable[int]], Any]) -> None:
        self._node = node
        self._placement = placement
        self._find = find
        self._rng = rng(f"store readers:{node.kernel.id.name}")
        self._feeds: dict[Scope, Feed] = {}  # of whole stores
        self._is_closed = False
        self.timeout = node.kernel.config.call_timeout
        """Seconds that a majority may take to answer."""

    @property
    def names(self) -> list[str]:
        """The members that hold copies and can be reached."""
        return [name for name in self._placement.holders if self._placement.is_reachable(name)]

    async def ask(self, name: str, method: Callable[..., Any], seconds: float, *arguments: Any) -> Any:
        """Call a method of a member's `Views`; raises `ClusterError`."""
        views = self._node.ref(Views, VIEWS, on=name).with_(timeout=seconds + _GRACE)
        return await views.call(method, *arguments)

    async def _ask_all(self, method: Callable[..., Any], seconds: float, *arguments: Any) -> list[Any]:
        """Return the answers of the members that gave one."""
        asked = (self.ask(name, method, seconds, *arguments) for name in self.names)
        answers = await asyncio.gather(*asked, return_exceptions=True)
        return [answer for answer in answers if isinstance(answer, list)]

    async def page(self, scope: Scope, after: str | None, timeout: float | None = None) -> Page:
        """Return the first keys after one, with all writes that have returned by now; no keys if it is None.

        Raises `NoQuorum` if a majority of the copies of a partition does not answer in time.
        """
        deadline = now() + (self.timeout if timeout is None else timeout)
        gathering = Gathering(parts_of(scope.copies), self._placement.founders)
        missing: list[int] = []
        backoff, patience = Backoff(_FIRST_RETRY, _LAST_RETRY, self._rng), _PATIENCE
        try:
            while True:
                seconds = max(0.001, min(deadline - now(), patience))
                patience *= 2
                answers = await until(deadline, self._ask_all(Views.page, seconds, seconds, *scope, after, *missing))
                if not (missing := gathering.add(MemberPage(*answer) for answer in answers)):
                    return gathering.page()
                await until(deadline, self._find(missing))
                await until(deadline, asyncio.sleep(backoff.next()))
        except TimeoutError:
            silent = gathering.silent(missing or parts_of(scope.copies))
            who = f"{', '.join(silent)} did not answer" if silent else "their members change"
            store = scope.prefix.partition("\0")[0]
            raise NoQuorum(f"no majority of all copies of store {store!r} in time: {who}", silent=silent) from None

    async def watch(self, scope: Scope) -> Reader:
        """Let a watcher have what is there, and then each change. Raises `NoQuorum`."""
        if self._is_closed:
            raise UsageError(f"node {self._node.kernel.id.name} is closing: nothing can be watched any more")
        store = scope._replace(prefix=scope.prefix.partition("\0")[0] + "\0")
        if (feed := self._feeds.get(store)) is None:
            feed = self._feeds[store] = Feed(self, store, self._feeds.pop)
        return await feed.enter(scope.prefix)

    async def aclose(self) -> None:
        """End all watches."""
        self._is_closed = True
        await asyncio.gather(*(feed.aclose() for feed in self._feeds.values()))

    async def status(self, scope: Scope) -> StoreStatus:
        """Return how the copies are. A member that does not answer soon counts as one that is down."""
        reports = [Report(*answer) for answer in await self._ask_all(Views.report, _REPORT, *scope)]
        numbers = {scope.copies} if scope.copies else {copies_of(part) for each in reports for part in each.held[::3]}
        numbers = numbers or {USUAL_COPIES}  # nobody knows a partition, perhaps since nobody has answered
        return status_of(chain.from_iterable(map(parts_of, numbers)), reports, self._placement.wanted)
