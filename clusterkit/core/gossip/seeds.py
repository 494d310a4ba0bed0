"""Dials the seeds of a ring until a member accepts this node, and afterwards the seeds that are not live members.

Each address is dialled by its own task with back-off, so that a seed that never answers delays no other. DNS names are
resolved, and callables called, again in each round, for as long as the node is in its ring. A member also redials its
missing seeds about once a second: a seed that returns with an empty disk must meet the ring before it creates a store.

An address that leads back to this node may be a load balancer, which leads to another node the next time. It counts as this
node's own only after many dials in a row have done so, and is dialled in every round even then.

If no seed has accepted the node after about a second, the reasons are logged, because the list may be wrong. The delay
allows for members that start together, which begin to listen one after the other.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from math import inf
from typing import TypeGuard

from clusterkit.base.backoff import Backoff
from clusterkit.base.foreign_errors import printable
from clusterkit.base.identity import NodeId, is_ipv6
from clusterkit.core.gossip.discovery import FoundSeeds, Seed, Seeds, find_addresses
from clusterkit.core.gossip.driver import REDIAL, REDIALLED, why_unreached
from clusterkit.core.gossip.formation import SeedReport, SeedState
from clusterkit.core.gossip.seed_table import LOOPS, SeedAddress, SeedTable
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.link import Link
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
    VersionMismatch,
    WrongDatabase,
    WrongNode,
    WrongRing,
)
from clusterkit.runtime import Tasks, now, rng, until, wait_for_event

logger = logging.getLogger("clusterkit.ring")

REVIEW_AFTER = 1.2
"""Seconds in which nodes that start together meet, and in which running members find a node that has restarted."""
_REJECTIONS = 3  # failed authentications after which the seed is assumed to have a different cookie
_NOBODY_LISTENS = "Start a seed first, or join with alone=True to start the ring."
_SAME_COOKIE = "All nodes of a ring need the same cookie and, with TLS, certificates that the others trust."
_FIRST_ROUND, _LAST_ROUND = 1.0, 30.0  # seconds between two rounds; the interval doubles
_LOOP_PAUSE = 0.02  # seconds between two dials that lead back to this node
_STARTING = 10.0  # seconds in which every seed that is running has answered


class Origin(Enum):
    """Where some addresses come from."""

    SEEDS = "seeds"
    """The program's seeds. Only they are evidence that this node has found its cluster."""
    CONTACT = "contact"
    """Workers on this machine, former members, or a member that invites this node."""
    DATABASE = "database"
    """The records in a database. These members may be out of reach by design, so a refusal does not end the join."""


@dataclass(eq=False)
class _Source:
    seeds: Seeds
    origin: Origin
    found: FoundSeeds = field(default_factory=FoundSeeds)
    """The result of the last round. For the program's seeds, a round without any address keeps the earlier result."""
    is_failing: bool = False
    """Whether its callable raised in the last round."""


class _CookieDoubt:
    """Counts the failed authentications at one seed.

    A single failure does not prove that the cookies differ: a connection that breaks in the handshake looks the same.
    """

    def __init__(self) -> None:
        self._left = _REJECTIONS  # failures until the cookies count as different

    def accepted(self) -> None:
        """Allow more failures at a seed that has already accepted the cookie."""
        self._left = 2 * _REJECTIONS

    def excuses(self, error: Exception) -> bool:
        """Return whether an error is a failed authentication that does not yet prove that the cookies differ."""
        if type(error) is not AuthFailed:
            return False
        self._left -= 1
        return self._left > 0


async def dial_despite_crossing(kernel: Kernel, seed: Seed, deadline: float) -> Link:
    """Dial a node. Repeat a handshake that may have failed only because that node was dialling this node too."""
    cookie = _CookieDoubt()
    while True:
        try:
            return await kernel.links.dial_seed(seed.host, seed.port, seed.name)
        except (CrossedDials, AuthFailed) as error:
            may_be_crossed = isinstance(error, CrossedDials) or cookie.excuses(error)
            if not may_be_crossed or now() >= deadline:
                raise
        await asyncio.sleep(kernel.config.redial_first)


def _is_unfit_ring(error: object) -> TypeGuard[JoinError]:
    """Return whether a dial has found the ring, but with another database or a release that is too old."""
    return isinstance(error, WrongDatabase) or type(error) is VersionMismatch


class SeedDialer:
    """Dials the seeds of one ring. ``outbid`` is awaited when a seed knows a later incarnation of this node.

    ``is_urgent`` returns whether rounds must stay frequent although a member has accepted this node.
    """

    def __init__(
        self, kernel: Kernel, outbid: Callable[[int], Awaitable[None]], is_urgent: Callable[[], bool] = lambda: False
    ) -> None:
        self.accepted = asyncio.Event()  # set once a member has accepted this node; never cleared
        self.news = asyncio.Event()
        """Set when `joined` should check again: after a failure, or when dialling stops."""
        self.failures: dict[str, str] = {}  # the last problem of each seed, as text; a success does not remove it
        self.fatal: JoinError | None = None  # a name conflict, which ends all dialling
        self.table = SeedTable()
        self._kernel = kernel
        self._outbid = outbid
        self._tasks = Tasks(f"seeds/{kernel.id.name}")
        self._is_urgent = is_urgent
        self._sources: list[_Source] = []  # one for each call of `add`
        self._incomplete = 0  # sources that have not returned a complete list yet
        self._unanswered = 0  # sources that have not returned anything yet
        self._ended = False  # `aclose` has stopped all tasks
        self._has_reported = False  # `joined` has returned, so no caller learns of later refusals
        self._early_until = 0.0  # until when this node counts as starting, after the program last gave seeds
        self._rng = rng(f"seeds:{kernel.id.name}")

    @property
    def searching(self) -> bool:
        """Whether a seed is being dialled, or further seeds may be found."""
        has_callable = any(callable(source.seeds) for source in self._sources)
        return bool(self._incomplete or self.table.is_dialling or has_callable)

    def expects_others(self, members: Collection[NodeId]) -> bool:
        """Return whether a seed that is not among these members has just answered, or may be about to answer."""
        known = {*(node.name for node in members), *((node.host, node.port) for node in members)}
        for address in self.table.answering:
            name, deadline = self.table[address].expected_name, self.table[address].expected_until
            if now() < deadline and name not in known and (address.host, address.port) not in known:
                return True
        return False

    def reports(self, members: Collection[NodeId], has_left: Callable[[str], object]) -> list[SeedReport] | None:
        """Return what is known about the program's seeds, or None if it gave none.

        ``members`` may be down. ``has_left`` says whether a name has left this ring or was removed from it.
        """
        sources = [source for source in self._sources if source.origin is Origin.SEEDS]
        if not sources:
            return None

        names = {node.name for node in members}
        places = {(node.host, node.port): node.name for node in members}
        reports = []
        for address in dict.fromkeys(address for source in sources for address in self._usable(source.found)):
            name = places.get((address.host, address.port)) or self.table[address].name
            is_member = name in names or bool(has_left(name))
            problem = self.failures.get(address.shown, "no answer yet")
            reports.append(self.table.report(address, problem, now(), is_member=is_member))

        # A seed without an address, such as a name that does not resolve, counts as a silent machine.
        failed = {seed: problem for source in sources for seed, problem in source.found.failed.items()}
        return reports + [SeedReport(seed, seed, SeedState.UNKNOWN, problem) for seed, problem in failed.items()]

    def _usable(self, found: FoundSeeds) -> Iterator[SeedAddress]:
        """Yield the addresses that count as evidence.

        A name with both IPv4 and IPv6 addresses lists each machine twice, so only this node's address family counts.
        """
        mine = is_ipv6(self._kernel.id.host)
        matching = {address.text for address in found.addresses if is_ipv6(address.host) == mine}
        return (one for one in found.addresses if is_ipv6(one.host) == mine or one.text not in matching)

    def is_outside(self, seed: str) -> bool:
        """Return whether the node at a seed has answered that it is in no ring, or in another one."""
        return any(
            one.text == seed and isinstance(error, (NotInRing, WrongRing)) for one, error in self.table.outcomes.items()
        )

    @property
    def refusal(self) -> JoinError | None:
        """Why no seed is left to dial."""
        return self.fatal or self._unfit_ring() or self.table.first_refusal

    def _unfit_ring(self) -> JoinError | None:
        return next(filter(_is_unfit_ring, self.table.outcomes.values()), None)

    @property
    def tried(self) -> str:
        """The outcome at each seed, as readable text."""
        return "; ".join(f"{seed}: {why}" for seed, why in self.failures.items()) or "no answer"

    async def joined(self, timeout: float, *, alone: bool, wait: bool) -> bool:
        """Wait until a member accepts this node, or with ``alone`` until it is clear that no seed is up.

        Returns False if no seed is left that could accept it, or if dialling was stopped. Raises `JoinTimeout` after
        ``timeout`` seconds. With ``wait`` the caller expects seeds that are not up yet, and gets no hint about them.
        """
        me, ring = self._kernel.id.name, self._kernel.links.me.ring
        try:
            await self._until_decided(now() + timeout, alone=alone, wait=wait)
        except TimeoutError:
            if alone and not self._has_answer(but=NotInRing):
                return True
            text = f"no seed accepted {me} into ring {ring!r} within {timeout:g} s ({self.tried}); still dialling"
            unjoined = JoinTimeout(text)
            if not wait and self._nobody_listens():
                unjoined.add_note(_NOBODY_LISTENS)
            raise unjoined from None
        finally:
            self._has_reported = True
        return self.accepted.is_set()

    async def _until_decided(self, deadline: float, *, alone: bool, wait: bool) -> None:
        """Wait until a member accepts this node, or until further dials cannot help.

        Raises `TimeoutError` at ``deadline``. With ``alone``, the error is raised as soon as all dials have failed
        without an answer from any node.
        """
        review_at = now() + REVIEW_AFTER
        while not (self.accepted.is_set() or self._ended or self.fatal is not None) and self.searching:
            # The checks below apply only when every source has had its first round, and no seed is answering.
            all_failed = not self._unanswered and not self.table.answering
            if all_failed and self._unfit_ring() is not None:  # the ring was found: further seeds do not help
                return
            if all_failed and alone and not self._has_answer():
                raise TimeoutError
            if all_failed and alone and all(self.table[address].refusal for address in self.table.outcomes):
                return

            # Log the reasons once, and only after nodes that start together have had time to listen.
            is_due = now() >= review_at
            if all_failed and is_due and self.failures:
                review_at = inf
                hint = f". {_NOBODY_LISTENS}" if not wait and self._nobody_listens() else ""
                me = self._kernel.id.name
                logger.warning("node %s: no seed has accepted it yet (%s); still dialling%s", me, self.tried, hint)

            # Sleep until there is news, such as the outcome of a dial, or until that warning or the deadline is due.
            self.news.clear()
            wake_at = min(deadline, review_at) if all_failed and not is_due else deadline
            try:
                await until(wake_at, self.news.wait())
            except TimeoutError:
                if now() >= deadline:
                    raise

    def _nobody_listens(self) -> bool:
        """Return whether the machines of all seeds refuse connections."""
        outcomes = self.table.outcomes.values()
        return (
            bool(outcomes)
            and not self._incomplete
            and all(isinstance(outcome, ConnectionRefusedError) for outcome in outcomes)
        )

    def _has_answer(self, *, but: type[JoinError] | tuple[()] = ()) -> bool:
        """Return whether any seed has refused this node with a `JoinError` that is not of the type ``but``."""
        return any(
            isinstance(outcome, JoinError) and not isinstance(outcome, but) for outcome in self.table.outcomes.values()
        )

    def add(self, seeds: Seeds, members: Callable[[], Iterable[NodeId]], origin: Origin = Origin.SEEDS) -> None:
        """Dial these seeds too, from now on. ``members`` returns the members that are not down."""
        if origin is Origin.SEEDS:
            self._early_until = now() + _STARTING
        source = _Source(seeds, origin)
        self._sources.append(source)
        self._incomplete += 1
        self._unanswered += 1
        self._tasks.spawn(self._search(source, members), "search")
        if origin is Origin.SEEDS:
            self._tasks.spawn(self._redial(source, members), "redial")

    def demote_seeds(self) -> None:
        """Turn the seeds given so far into contacts, which are still dialled but are no evidence for a store."""
        for source in self._sources:
            if source.origin is Origin.SEEDS:
                source.origin = Origin.CONTACT

    def note_accepted(self) -> None:
        """Record that a member has accepted this node, and wake `joined`."""
        self.accepted.set()
        self.news.set()

    def note_conflict(self, conflict: NameConflict) -> None:
        """Record that another live node has this name. Dialling ends, and a join that is waiting raises the error."""
        self.fatal = conflict

    async def aclose(self) -> None:
        """Stop dialling, and wake `joined`."""
        await self._tasks.aclose()
        self._ended = True
        self.news.set()

    async def _search(self, source: _Source, members: Callable[[], Iterable[NodeId]]) -> None:
        """Look up the addresses of one source in rounds, and dial every address that has no live member."""
        is_complete, is_first_round = False, True
        rounds = Backoff(_FIRST_ROUND, _LAST_ROUND)
        try:
            while self.fatal is None:
                found = await find_addresses(source.seeds)
                if is_first_round:
                    self._unanswered -= 1
                    is_first_round = False
                self.failures.update(found.failed)
                self._note_found(source, found)

                # An address that has led back to this node may be a load balancer, so it is dialled in every round.
                missing = self._missing(found.addresses, members())
                looping = [address for address in found.addresses if self.table[address].loops is not None]
                for address in missing + looping:
                    self._dial(address)

                # Until one round has had no failure, further seeds may turn up, and `searching` stays true.
                if not (is_complete or found.failed):
                    is_complete = True
                    self._incomplete -= 1
                self.news.set()
                await self._until_next_round(rounds.next())
        finally:
            if not is_complete:
                self._incomplete -= 1
            self.news.set()

    def _note_found(self, source: _Source, found: FoundSeeds) -> None:
        """Record the result of a round, and forget the addresses that no source lists any more."""
        if found.error is not None and source.origin is Origin.SEEDS and not source.is_failing:
            text = "the seeds callable of node %s failed, and will be called again: %r"
            error = printable(found.error)
            logger.warning(text, self._kernel.id.name, error, exc_info=error)
        source.is_failing = found.error is not None
        former = source.found.addresses
        if found.addresses or not former or source.origin is not Origin.SEEDS:
            source.found = found
        listed = {address for other in self._sources for address in other.found.addresses}
        for address in former:
            if address not in listed and self.accepted.is_set():
                self.failures.pop(address.shown, None)
                self.table.forget(address)

    async def _until_next_round(self, interval: float) -> None:
        """Wait for ``interval`` seconds, or less while this node is not accepted or ``is_urgent`` returns True."""
        began = now()
        soon = max(self._kernel.config.redial_most, _FIRST_ROUND)
        if not self.accepted.is_set():
            await wait_for_event(self.accepted, began + min(interval, soon) - now())
            return
        while True:
            await asyncio.sleep(min(began + interval - now(), soon))
            if now() >= began + interval - REDIAL or self._is_urgent():
                return

    async def _redial(self, source: _Source, members: Callable[[], Iterable[NodeId]]) -> None:
        """Keep dialling the seeds that are down or have left. Only `_search` retries a seed that refused this node."""
        await self.accepted.wait()
        while self.fatal is None:
            await asyncio.sleep(REDIAL)
            if all(map(self._is_linked, source.found.addresses)):
                continue
            missing = self._missing(source.found.addresses, members())
            answering = set(self.table.answering)
            missing = [address for address in missing if not (address in answering or self.table[address].refusal)]
            for address in self._rng.sample(missing, min(len(missing), REDIALLED)):
                self._dial(address)

    def _is_linked(self, address: SeedAddress) -> bool:
        """Return whether ``address`` is this node's own, or has a working link and no recorded outcome of a dial.

        Such a seed is certainly not missing, so the caller need not search all members for it.
        """
        record = self.table[address]
        link = self._kernel.links.get(record.name)
        is_up = link is not None and link.open and not link.down
        return record.is_own or (is_up and not record.outcome_rank)

    def _missing(self, addresses: Iterable[SeedAddress], members: Iterable[NodeId]) -> list[SeedAddress]:
        """Return the addresses at which no live member is known. For the others, record which node is there."""
        me = self._kernel.id
        places = {(node.host, node.port): node.name for node in members} if self.accepted.is_set() else {}
        names = set(places.values())

        missing = []
        for address in addresses:
            place = address.host, address.port
            name = places.get(place) or self.table[address].name  # a member may announce another address than this
            if place == (me.host, me.port) and address.name in (None, me.name):
                self.table.note_own(address)
            elif name in names:
                self.table.note_member(address, name)
            elif not self.table[address].is_own:
                missing.append(address)
        return missing

    def _dial(self, address: SeedAddress) -> None:
        may_retry = self.accepted.is_set() or self._has_reported  # a cookie may be corrected while the node runs
        record = self.table[address]
        if not record.is_dialling and (may_retry or record.refusal is None):
            self.table.start_dialling(address, now())
            self._tasks.spawn(self._dial_until_accepted(address), f"seed {address.shown}")

    async def _dial_until_accepted(self, address: SeedAddress) -> None:
        """Dial one address with back-off until any member accepts this node. After that, a task dials only once."""
        config = self._kernel.config
        backoff = Backoff(config.redial_first, config.redial_most, rng(f"seed:{address.shown}"))
        was_accepted = self.accepted.is_set()
        cookie = _CookieDoubt()
        review_at = now() + REVIEW_AFTER

        try:
            while self.fatal is None and await self._dial_once(address, cookie):
                if was_accepted or self.accepted.is_set():
                    return
                delay = config.redial_first + backoff.next()
                if now() < review_at:  # do not miss a seed that starts together with this node
                    delay = min(delay, 2 * config.redial_first)
                await wait_for_event(self.accepted, delay)
                if self.accepted.is_set() or not self._is_listed(address):
                    return
        finally:
            self.table.stop_dialling(address)
            self.news.set()

    def _is_listed(self, address: SeedAddress) -> bool:
        """Return whether any source still lists an address. If no source does, forget the address's outcome."""
        if any(address in source.found.addresses for source in self._sources):
            return True
        self.table.clear_outcome(address)
        return False

    async def _dial_once(self, address: SeedAddress, cookie: _CookieDoubt) -> bool:
        """Dial a seed and record the outcome; return whether it may be dialled again."""
        self.table.note_attempt(address, now())
        try:
            link = await self._dial_past_self(address)
        except DialledSelf as error:
            self.table.clear_outcome(address)
            self.table.clear_refusal(address)
            self.table.set_closed(address, is_closed=False)
            if address.name is not None:
                self.table.note_own(address)
                self.table.set_refusal(address, WrongNode(f"dialled {address.name!r}, and {error}"))
            return False
        except (OSError, ClusterError) as error:
            return await self._note_failure(address, error, cookie)
        cookie.accepted()
        self.table.note_answer(address, link.peer.name, now(), is_linked=link.open)
        return True

    async def _dial_past_self(self, address: SeedAddress) -> Link:
        """Dial until the address leads to another node. Raises `DialledSelf` if the address counts as this node's."""
        while True:
            try:
                link = await self._kernel.links.dial_seed(address.host, address.port, address.name)
            except DialledSelf:
                if address.name is not None or self.table.count_loop(address) >= LOOPS:
                    raise
            except OSError, ClusterError:
                self.table.end_loops(address)
                raise
            else:
                self.table.end_loops(address)
                return link
            await asyncio.sleep(_LOOP_PAUSE)

    async def _note_failure(self, address: SeedAddress, error: OSError | ClusterError, cookie: _CookieDoubt) -> bool:
        """Record a failed dial; return whether the address may be dialled again."""
        self.table.set_closed(address, is_closed=isinstance(error, ConnectionRefusedError))

        # A member that only the database lists may be out of reach by design, so its refusal must not end the join.
        origins = {source.origin for source in self._sources if address in source.found.addresses}
        is_binding = _is_unfit_ring(error) or isinstance(error, (OldIncarnation, CrossedDials))
        if origins == {Origin.DATABASE} and not is_binding:
            error = ConnectionError(why_unreached(error))

        # A doubt about the cookie, an outbid incarnation and crossed dials are not recorded as outcomes, so that
        # `joined` waits for the next dial.
        is_final = await self._failed(address, error)
        if cookie.excuses(error):
            return True
        is_outbid = isinstance(error, OldIncarnation) and error.known
        if not (is_outbid or isinstance(error, CrossedDials)):
            self.table.set_outcome(address, error)
            self.news.set()
        return not is_final

    async def _failed(self, address: SeedAddress, error: OSError | ClusterError) -> bool:
        """Record a failure. Return True if this address must not be dialled again."""
        # The seed knows a later incarnation of this name. Take a still higher one, and dial again.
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

        # Only a permanent refusal ends the dials. If no node answered at all, an earlier refusal is out of date.
        if isinstance(error, JoinError) and not error.retryable:
            if type(error) is AuthFailed:
                error = AuthFailed(
                    f"authentication of {self._kernel.id.name} with seed {address.shown} failed: {error}"
                )
                error.add_note(_SAME_COOKIE)
            self.table.set_refusal(address, error, is_early=now() < self._early_until)
            return True
        if not isinstance(error, JoinError):
            self.table.clear_refusal(address)
        return False
