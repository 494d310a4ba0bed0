"""Dials the seeds of a ring until a member accepts this node, and occasionally afterwards.

Each address is dialled by its own task with back-off, so that a seed that never
answers delays no other. DNS names are resolved, and callables called, again in each
round. Once this node has joined, seeds that are not members are still dialled every 30 s,
so that two rings which started apart are merged.

If all seeds have refused for about a second, `join` reports them, because the list may be wrong. It waits a
second because members that start together begin to listen one after the other. Dialling continues in any case.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from math import inf

from clusterkit.core.backoff import Backoff
from clusterkit.core.identity import NodeId
from clusterkit.errors import (
    AuthFailed,
    ClusterError,
    ConfigError,
    CrossedDials,
    DialledSelf,
    JoinError,
    JoinTimeout,
    NameConflict,
    NotInRing,
    OldIncarnation,
    WrongDatabase,
    WrongNode,
)
from clusterkit.gossip.discovery import SeedAddress, Seeds, find_addresses
from clusterkit.gossip.driver import why_unreached
from clusterkit.kernel.kernel import Kernel
from clusterkit.runtime import Tasks, now, rng, until

logger = logging.getLogger("clusterkit.ring")

_REJECTIONS = 3  # failed authentications after which the seed is assumed to have a different cookie
_AGAIN = 1.0  # minimum seconds between two rounds until this node has joined
_REVIEW_AFTER = 1.2  # seconds after which `join` reports seeds that refuse: nodes that start together meet sooner
_NOBODY_LISTENS = "Start a seed first, or join with wait=True to wait for one, or with alone=True to start the ring."
_SAME_COOKIE = "All nodes of a ring need the same cookie and, with TLS, certificates that the others trust."
_EXPECTED_FOR = 3.0  # seconds in which a slow seed may still bring further members
_LATER = 30.0  # seconds between two rounds once this node has joined


class _CookieDoubt:
    """Counts the failed authentications at one seed: a connection that breaks in the handshake looks like one."""

    def __init__(self) -> None:
        self._left = _REJECTIONS

    def accepted(self) -> None:
        """Allow more failures at a seed that has already accepted the cookie."""
        self._left = 2 * _REJECTIONS

    def excuses(self, error: Exception) -> bool:
        """Return whether an error is a failed authentication that does not yet prove that the cookies differ."""
        if type(error) is not AuthFailed:
            return False
        self._left -= 1
        return self._left > 0


class SeedDialer:
    """Dials the seeds of one ring. ``outbid`` is awaited when a seed knows a later incarnation of this node."""

    def __init__(self, kernel: Kernel, outbid: Callable[[int], Awaitable[None]]) -> None:
        self.accepted = asyncio.Event()
        self.news = asyncio.Event()
        """Set when `joined` should check again: after a failure, or when dialling stops."""
        self.failures: dict[str, str] = {}
        self.fatal: JoinError | None = None
        self._kernel = kernel
        self._outbid = outbid
        self._tasks = Tasks(f"seeds/{kernel.id.name}")
        self._sources: list[Seeds] = []
        self._dialling: dict[SeedAddress, None] = {}
        self._refused: dict[SeedAddress, JoinError] = {}
        self._incomplete = 0  # sources that have not returned a complete list yet
        self._unanswered = 0  # sources that have not returned anything yet
        self._outcomes: dict[SeedAddress, OSError | ClusterError | None] = {}  # last errors; None: no error yet
        self._expected: dict[SeedAddress, tuple[str, float]] = {}  # the node that answered, if any, and until when
        self._ended = False
        self._has_reported = False  # `joined` has returned, so no caller learns of later refusals
        self._own_addresses: set[SeedAddress] = set()

    @property
    def searching(self) -> bool:
        """Whether a seed is being dialled, or further seeds may be found."""
        return bool(self._incomplete or self._dialling or any(callable(source) for source in self._sources))

    @property
    def answering(self) -> list[SeedAddress]:
        """The seeds whose last dial has succeeded or is still in progress."""
        return [address for address, error in self._outcomes.items() if error is None]

    def expects_others(self, members: Collection[NodeId]) -> bool:
        """Return whether a seed that is not among these members has just answered, or may be about to."""
        known = {*(node.name for node in members), *((node.host, node.port) for node in members)}
        return any(
            now() < deadline and name not in known and (address.host, address.port) not in known
            for address in self.answering
            for name, deadline in [self._expected[address]]
        )

    @property
    def refusal(self) -> JoinError | None:
        """Why no seed is left to dial."""
        return self.fatal or self._wrong_database() or next(iter(self._refused.values()), None)

    def _wrong_database(self) -> WrongDatabase | None:
        return next((error for error in self._outcomes.values() if isinstance(error, WrongDatabase)), None)

    @property
    def tried(self) -> str:
        """The outcome at each seed, as readable text."""
        return "; ".join(f"{seed}: {why}" for seed, why in self.failures.items()) or "no answer"

    async def joined(self, timeout: float, *, alone: bool, wait: bool) -> bool:
        """Wait until a member accepts this node, or with ``alone`` until it is clear that no seed is up.

        Returns False if no seed is left that could accept it. Raises `JoinTimeout` after ``timeout`` seconds, or,
        without ``wait``, when nothing has listened at any seed for a second.
        """
        me, ring = self._kernel.id.name, self._kernel.links.me.ring
        deadline = now() + timeout
        try:
            await self._until_decided(deadline, alone=alone, wait=wait)
        except TimeoutError:
            if alone and not self._has_answer(but=NotInRing):
                return True
            within = f" within {timeout:g} s" if now() >= deadline else ""
            text = f"no seed accepted {me} into ring {ring!r}{within} ({self.tried}); still dialling"
            unjoined = JoinTimeout(text)
            if not wait and self._nobody_listens():
                unjoined.add_note(_NOBODY_LISTENS)
            raise unjoined from None
        finally:
            self._has_reported = True
        return self.accepted.is_set()

    async def _until_decided(self, deadline: float, *, alone: bool, wait: bool) -> None:
        review_at = now() + _REVIEW_AFTER
        while not (self.accepted.is_set() or self._ended or self.fatal is not None) and self.searching:
            all_failed = not self._unanswered and None not in self._outcomes.values()
            if all_failed and self._wrong_database() is not None:  # the ring was found: further seeds do not help
                return
            if all_failed and alone and not self._has_answer():
                raise TimeoutError
            is_due = now() >= review_at
            if all_failed and is_due:
                if not wait and self._nobody_listens():
                    raise TimeoutError
                if self.failures and review_at < inf:
                    review_at = inf
                    me = self._kernel.id.name
                    logger.warning("node %s: no seed has accepted it yet (%s); still dialling", me, self.tried)
            self.news.clear()
            try:
                await until(min(deadline, review_at) if all_failed and not is_due else deadline, self.news.wait())
            except TimeoutError:
                if now() >= deadline:
                    raise

    def _nobody_listens(self) -> bool:
        """Return whether the machines of all seeds refuse connections."""
        outcomes = self._outcomes.values()
        return (
            bool(outcomes)
            and not self._incomplete
            and all(isinstance(outcome, ConnectionRefusedError) for outcome in outcomes)
        )

    def _has_answer(self, *, but: type[JoinError] | tuple[()] = ()) -> bool:
        """Return whether a node answered at a seed, and refused this one for another reason than ``but``."""
        return any(
            isinstance(outcome, JoinError) and not isinstance(outcome, but) for outcome in self._outcomes.values()
        )

    def add(self, seeds: Seeds, members: Callable[[], Iterable[NodeId]]) -> None:
        """Dial these seeds too, from now on."""
        self._sources.append(seeds)
        self._incomplete += 1
        self._unanswered += 1
        self._tasks.spawn(self._search(seeds, members), "search")

    async def aclose(self) -> None:
        """Stop dialling, and wake `joined`."""
        await self._tasks.aclose()
        self._ended = True
        self.news.set()

    async def _search(self, seeds: Seeds, members: Callable[[], Iterable[NodeId]]) -> None:
        is_complete, first = False, True
        try:
            while self.fatal is None:
                found = await find_addresses(seeds)
                self._unanswered -= first
                first = False
                self.failures.update(found.failed)
                known = {(node.host, node.port) for node in members()} if self.accepted.is_set() else set()
                for address in found.addresses:
                    if (address.host, address.port) not in known:
                        self._dial(address)
                if not (is_complete or found.failed):
                    is_complete = True
                    self._incomplete -= 1
                self.news.set()
                await self._until_next_round()
        finally:
            self._incomplete -= not is_complete
            self.news.set()

    async def _until_next_round(self) -> None:
        if self.accepted.is_set():
            await asyncio.sleep(_LATER)
        else:
            with suppress(TimeoutError):
                await until(now() + max(self._kernel.config.redial_most, _AGAIN), self.accepted.wait())

    def _dial(self, address: SeedAddress) -> None:
        me = self._kernel.id
        is_me = (address.host, address.port) == (me.host, me.port) and address.name in (None, me.name)
        if is_me or address in self._own_addresses:
            return
        if address not in self._dialling and (self.accepted.is_set() or address not in self._refused):
            self._dialling[address] = None
            self._outcomes.setdefault(address, None)
            self._expected.setdefault(address, (address.name or "", now() + _EXPECTED_FOR))
            self._tasks.spawn(self._dial_until_accepted(address), f"seed {address.shown}")

    async def _dial_until_accepted(self, address: SeedAddress) -> None:
        config = self._kernel.config
        backoff = Backoff(config.redial_first, config.redial_most, rng(f"seed:{address.shown}"))
        once, cookie, review_at = self.accepted.is_set(), _CookieDoubt(), now() + _REVIEW_AFTER
        try:
            while self.fatal is None and await self._dial_once(address, cookie):
                if once or self.accepted.is_set():
                    return
                delay = config.redial_first + backoff.next()
                if now() < review_at:  # do not miss a seed that starts together with this node
                    delay = min(delay, 2 * config.redial_first)
                with suppress(TimeoutError):
                    await until(now() + delay, self.accepted.wait())
                if self.accepted.is_set():
                    return
        finally:
            self._dialling.pop(address, None)
            self.news.set()

    async def _dial_once(self, address: SeedAddress, cookie: _CookieDoubt) -> bool:
        """Dial a seed and record the outcome; return whether it may be dialled again."""
        try:
            link = await self._kernel.links.dial_seed(address.host, address.port, address.name)
        except DialledSelf as error:
            self._own_addresses.add(address)
            del self._outcomes[address]
            if address.name is not None:
                self._refused[address] = WrongNode(f"dialled {address.name!r}, and {error}")
            return False
        except (OSError, ClusterError) as error:
            is_final = await self._failed(address, error)
            if cookie.excuses(error):
                return True
            is_outbid = isinstance(error, OldIncarnation) and error.known
            if not (is_outbid or isinstance(error, CrossedDials)):
                self._outcomes[address] = error
                self.news.set()
            return not is_final
        cookie.accepted()
        self._outcomes[address] = None
        self._expected[address] = link.peer.name, now() + _EXPECTED_FOR
        return True

    async def _failed(self, address: SeedAddress, error: OSError | ClusterError) -> bool:
        """Record a failure. Return True if this address must not be dialled again."""
        if isinstance(error, OldIncarnation) and error.known:
            try:
                await self._outbid(error.known)
            except ConfigError as impossible:  # no incarnation is higher
                self.fatal = NameConflict(str(impossible))
            return self.fatal is not None
        self.failures[address.shown] = why_unreached(error)
        if isinstance(error, NameConflict):
            self.fatal = error
        if isinstance(error, WrongDatabase) and self._has_reported:
            logger.error("seed %s is not in this node's ring: %s", address.shown, error)
        final = isinstance(error, JoinError) and not error.retryable
        if final:
            assert isinstance(error, JoinError)
            if type(error) is AuthFailed:
                error = AuthFailed(
                    f"authentication of {self._kernel.id.name} with seed {address.shown} failed: {error}"
                )
                error.add_note(_SAME_COOKIE)
            self._refused[address] = error
        elif not isinstance(error, JoinError):
            self._refused.pop(address, None)
        return final
