"""Joining a ring, merging two rings, and leaving. `JoinedRing` tracks the ring that a node is in, if any.

Each stay in a ring, called a run, has its own `Membership` and its own incarnation. The node starts a new run
with a higher incarnation when a seed knows a later incarnation of its name, or after its removal, if that was
automatic or a member invites it back. One lock serializes all these changes.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from clusterkit.base.checks import check_seconds
from clusterkit.base.contexts import contextmanager
from clusterkit.base.identity import NodeId, check_name
from clusterkit.core.gossip.departure import Departure
from clusterkit.core.gossip.discovery import (
    GroupContacts,
    NodeLike,
    Seed,
    Seeds,
    check_seeds,
    parse_peer,
    read_ring,
    read_seeds,
)
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.evidence import Evidence
from clusterkit.core.gossip.members import PARENT_KEY, Member, MemberEvent, MemberLeft, MemberRemoved
from clusterkit.core.gossip.metadata import OwnMetadata
from clusterkit.core.gossip.protocol import events
from clusterkit.core.gossip.protocol.events import Effect
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.replication.frames import Full, MembershipVerdict
from clusterkit.core.gossip.seeds import Origin, SeedDialer, dial_despite_crossing
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.wire.channel import Reason
from clusterkit.core.wire.proof import MAX_RING_WITH_DATABASE
from clusterkit.errors import AlreadyInRing, ClusterError, ConfigError, JoinTimeout, NameConflict, UsageError, WrongRing
from clusterkit.runtime import Tasks, is_simulated, now, on_beat, rng, uninterrupted, wait_for_event, wall_time

logger = logging.getLogger("clusterkit.ring")

_LEAVE_TIMEOUT = 2.0  # seconds that all members have to acknowledge a leave
_CANCELLED_TIMEOUT = 0.25  # seconds for those acknowledgements once the leave is cancelled
_JOIN_TIMEOUT = 10.0  # seconds
_MAX_SETTLE = 1.0  # seconds
_OPENS_WITHIN = 1.0  # seconds from a successful dial to an open link
_WAY_BACK = "to bring it back, call ring.insert on a member, or call ring.join or restart it with a member as its seed"


class JoinedRing:
    """The ring that a node is in, if any.

    ``notify`` is called with each event for users. ``refresh`` is called when this node is no longer in the ring, or
    with ``has_returned=True`` when it is no longer removed, because its view of every member may then have changed.

    The node is *outside* a ring while ``driver`` is None, and *in* one while `membership` is not None, even before a
    member has accepted it. Otherwise it is *excluded*: it was removed or superseded, and its driver only answers peers.
    """

    def __init__(
        self,
        kernel: Kernel,
        state_directory: StateDirectory,
        metadata: OwnMetadata,
        notify: Callable[[MemberEvent | NameConflict], None],
        refresh: Callable[..., None],
    ) -> None:
        self.driver: MembershipDriver | None = None  # drives the current run; each run has a new driver
        self.evidence = Evidence(
            kernel, lambda: self.membership, self._live_nodes, lambda: self.dialer, lambda: self.group
        )
        self._kernel = kernel
        self.dialer = self._new_dialer()  # replaced by an idle one whenever dialling stops
        self._state_directory = state_directory
        self._metadata = metadata
        self.departure = Departure(kernel.id.name, metadata, lambda: self.driver if self.membership else None)
        self._notify = notify
        self._refresh = refresh
        self._tasks = Tasks(f"ring/{kernel.id.name}")

        self._joined_before = False  # if so, the next ring needs a new incarnation, and the state file is not read
        self._accepted: dict[str, None] = {}  # the members that have accepted this incarnation
        self._left = asyncio.Event()  # set when the members have acknowledged the leave of this run
        self._changing = asyncio.Lock()  # held while a run is started or ended
        self._joining = 0  # calls of `join` that have not returned
        self.settles_at = 0.0
        """Until when members that joined at the same moment may be unknown here.

        The time runs from the acceptance of this node, for as long as the join had taken, but for a second at most.
        """

        self.group: GroupContacts | None = None
        """None outside a group."""
        self.recorded: Seeds = ()
        """The members that a database lists."""
        self._preset: tuple[str, Seeds] | None = None  # the ring and the seeds that the node's settings name
        self._seeds: list[Seeds] = []  # the seeds that the program has given for this ring
        self._is_preset = False  # the environment chose this ring, not a call of the program

        self._was_removed = False  # `is_removed` was true when the last run ended, and nothing has cleared it since
        self._last_view: dict[str, Member] = {}  # `last_view` at that moment

    @property
    def id(self) -> str:
        """The ring's id; empty outside a ring."""
        return self._kernel.links.me.ring if self.membership is not None else ""

    @property
    def membership(self) -> Membership | None:
        """The state machine of the ring that this node is in, or None."""
        if self.driver is None or self.driver.membership.stopped is not None:
            return None
        return self.driver.membership

    @property
    def exclusion(self) -> str:
        """Why this node can act neither as a standalone node nor as a member right now. Empty if it can."""
        if self._joining:
            return "is joining its ring"
        return "was removed from its ring" if self.driver is not None and self.membership is None else ""

    @property
    def is_removed(self) -> bool:
        """Whether this node has lost its place in a ring, and has neither left nor completed a join since."""
        if self.driver is not None and self.driver.membership.settled and self.membership is None:
            return True
        return self._was_removed

    @property
    def removal(self) -> str:
        """The cause and the remedy for an error message while `is_removed` is true, and otherwise empty."""
        if not self.is_removed:
            return ""
        is_returning = self._joining or self.membership or self.last_view
        remedy = "it is joining again, so retry soon" if is_returning else _WAY_BACK
        return f"node {self._kernel.id.name} was removed from its ring, and knows no owner of a key: {remedy}"

    @property
    def last_view(self) -> dict[str, Member]:
        """The members that this node knew at its automatic removal, until it has returned. Otherwise empty."""
        if self.driver is None or self.membership is not None:
            return self._last_view
        stopped = self.driver.membership.last_view
        return stopped and (self._last_view or stopped)  # a run that never returned has known only some members

    @property
    def weight(self) -> int | None:
        """The weight that this node's settings give it. A child has its parent's settings, but not its share."""
        return None if PARENT_KEY in self._metadata.meta else self._kernel.config.weight

    @property
    def has_former_ring(self) -> bool:
        """Whether the state directory lists other members, and this node has not tried to join them yet."""
        saved = self._state_directory.load() if not self._joined_before else None
        return saved is not None and len(saved.entries) > 1

    @property
    def has_seeds(self) -> bool:
        """Whether the program has given seeds for this ring."""
        return bool(self._seeds)

    def _live_nodes(self) -> list[NodeId]:
        members = self.membership.members.values() if self.membership is not None else ()
        return [member.node for member in members if member.node.incarnation and not member.is_out]

    def check(self) -> MembershipDriver:
        """Return the driver of the ring; raise `UsageError` outside a ring."""
        if self._kernel.closed:
            raise UsageError(f"node {self._kernel.id.name} is closed")
        self._kernel.check_loop()
        if self.membership is None or self.driver is None:
            advice = _WAY_BACK if self.is_removed else "call `await node.ring.join(...)` first"
            raise UsageError(f"node {self._kernel.id.name} is not in a ring: {advice}")
        return self.driver

    # -- join

    async def join(self, ring_id: str | None, seeds: Seeds, timeout: float, *, alone: bool, wait: bool) -> None:
        """Join a ring; see `GossipRing.join`."""
        if ring_id is None:
            ring_id, preset_seeds = self._preset or (read_ring(os.environ), read_seeds(os.environ))
            seeds = seeds or preset_seeds
        if ring_id is None:
            raise ConfigError("no ring id: call join('my-ring') or set CLUSTERKIT_RING")
        seeds = self._check_join(ring_id, seeds, timeout)

        began = now()
        with self._while_joining():
            # Enter the ring. The node is in it already if the environment chose it, or if an earlier join timed out.
            if self._is_preset and self.id != ring_id:
                await self.leave()
            if self.id != ring_id:
                async with self._changing:
                    self._seeds = []
                    await self._enter(ring_id, has_seeds=bool(seeds))

            # Dial the seeds in the background.
            if seeds and seeds not in self._seeds:
                if self._is_preset:  # arguments win over variables
                    self._seeds = []
                    self.dialer.demote_seeds()
                self._seeds.append(seeds)
                self.dialer.add(seeds, self._live_nodes)

            # Wait until a member accepts this node. It may stay alone with ``alone``, or if the program gave no seeds.
            if self.dialer.searching:
                await self._until_accepted(ring_id, timeout, alone=alone or not self._seeds, wait=wait)
                self.settles_at = now() + min(now() - began, _MAX_SETTLE)
                await self._after_join([*self._accepted, *(node.name for node in self._live_nodes())])

            self._end_removal()  # the program has accepted a ring of one, if no member has answered
            self._report_move()

    def _end_removal(self) -> None:
        """Let this node own keys again, if it was removed."""
        if self._was_removed:
            self._was_removed, self._last_view = False, {}
            self._refresh(has_returned=True)

    def _report_move(self) -> None:
        """After a move to a ring with another id, report that the members of the former ring are gone."""
        if self.id:
            for event in self.departure.reported.joined():
                self._notify(event)

    async def _after_join(self, members: Iterable[str]) -> None:
        """Await each callback in `OwnMetadata.after_join`, passing it the first of ``members`` that has a link."""
        links = (self._kernel.links.get(name) for name in members)
        first = next((link for link in links if link is not None), None)
        if first is not None:
            for work in self._metadata.after_join:
                await work(first.peer)

    async def join_preset(self, ring_id: str, seeds: Seeds) -> None:
        """Join the ring that the environment names. The program may still call `join`, for that ring or another."""
        self._preset = ring_id, seeds
        try:
            self._state_directory.check(ring_id)
        except WrongRing as error:
            logger.warning("node %s does not join ring %r of CLUSTERKIT_RING: %s", self._kernel.id.name, ring_id, error)
            return
        await self.join(ring_id, seeds, _JOIN_TIMEOUT, alone=True, wait=False)
        self._is_preset = True

    @contextmanager
    def _while_joining(self) -> Iterator[None]:
        """Mark this node as joining while a block runs.

        The services are notified before and after the block, because `exclusion` changes at both points.
        """
        self._joining += 1
        self._metadata.changed(self._kernel.id.name)
        try:
            with self._kernel.inbound.starting.during():
                yield
        finally:
            self._joining -= 1
            self._metadata.changed(self._kernel.id.name)

    def _check_join(self, ring_id: str, seeds: Seeds, timeout: float) -> Seeds:
        """Raise if this node cannot join the ring with these arguments. Return the checked seeds."""
        if self._kernel.closed:
            raise UsageError(f"node {self._kernel.id.name} is closed")
        self._kernel.check_loop()

        check_name(ring_id, "ring id")
        if self._kernel.links.me.database and len(ring_id) > MAX_RING_WITH_DATABASE:
            raise ConfigError(
                f"ring id {ring_id!r} is too long: with a database, the maximum is {MAX_RING_WITH_DATABASE} characters"
            )
        seeds = check_seeds(seeds)
        check_seconds("timeout", timeout, allow_infinite=True)

        # A node that is in a ring may call `join` in two cases: if the environment chose that ring, or to keep waiting
        # for the same ring while no member has accepted the node.
        if self._is_preset:
            return seeds
        is_searching = self._seeds and self.dialer.searching and not self.dialer.accepted.is_set()
        if self.id and (self.id != ring_id or not is_searching):
            raise AlreadyInRing(
                f"node {self._kernel.id.name} is in ring {self.id!r}: call `await node.ring.leave()` first"
            )
        if not self.id:
            self._state_directory.check(ring_id)
        return seeds

    async def _enter(self, ring_id: str, *, has_seeds: bool) -> None:
        """Start a new run of the membership state machine in the ring ``ring_id``, and dial that ring's known seeds."""
        await self._stop_seeking()
        saved = self._state_directory.load() if not self._joined_before else None
        await self._end_run(save=False)

        if self._joined_before:
            await self._renew(0)
        self._joined_before = True

        # A run that has seeds, saved members or other workers is not settled until a member accepts it.
        self._set_ring(ring_id)
        self.departure.reported.ring_id = ring_id
        self.evidence.note_entered()
        group = self.group if self.group is not None and self.group.name in ("", ring_id) else None
        has_saved_members = saved is not None and len(saved.entries) > 1
        has_other_workers = group is not None and group.has_others
        self._start_run(saved, has_seeds=has_seeds or has_saved_members or has_other_workers)

        sources = [(seeds, Origin.SEEDS) for seeds in self._seeds]
        sources += [(group.workers if group else (), Origin.CONTACT), (self.recorded, Origin.DATABASE)]
        for seeds, origin in sources:
            if seeds:
                self.dialer.add(seeds, self._live_nodes, origin)

    def _start_run(self, saved: Full | None, *, has_seeds: bool) -> None:
        config = self._kernel.config
        membership = Membership(
            self._kernel.id,
            rng(f"ring:{self._kernel.id.name}"),
            wall_time,
            meta=self._metadata.packed,
            timers=config.timers,
            auto_remove_after=config.auto_remove_after,
            reported=self.departure.reported,
        )
        if not is_simulated():  # simulated machines would all have the same beat, unlike real ones
            membership.probe_on_beat(on_beat)

        self._accepted.clear()
        self._left.clear()
        self.driver = MembershipDriver(self._kernel, membership, self._state_directory, self._carry_out)
        self._kernel.inbound.ring = self.driver  # which now gets the ring messages and the events of links
        former_weight = self._state_directory.weights.get(self._kernel.links.me.ring, 1)
        self.driver.step(events.RingEntered(saved, has_seeds, self.weight, former_weight))
        self.driver.step(events.SetReady(self._metadata.is_shown_ready))

    def _set_ring(self, ring_id: str) -> None:
        self._kernel.links.me = replace(self._kernel.links.me, ring=ring_id)

    async def _renew(self, after: int) -> None:
        """Give this node a new incarnation, above ``after`` and above its current incarnation."""
        incarnation = await self._state_directory.draw(max(after, self._kernel.id.incarnation))
        await self._kernel.renew(incarnation)

    async def _until_accepted(self, ring_id: str, timeout: float, *, alone: bool, wait: bool) -> None:
        """Wait for the outcome of the dials. If the seeds refuse this node, leave the ring and raise their reason."""
        dialer = self.dialer
        if await dialer.joined(timeout, alone=alone, wait=wait):
            return

        # Dialling has ended without an acceptance: the node has left, or has no seed but itself, or was refused.
        has_left = self._kernel.links.me.ring != ring_id or self.dialer is not dialer
        if has_left and dialer.fatal is None:  # a name conflict replaces the dialer too
            raise UsageError(f"node {self._kernel.id.name} left ring {ring_id!r} while it was joining")
        if (error := dialer.refusal) is None:  # the only seed was this node itself: it is a ring of one
            return

        async with self._changing:
            await self._stop_seeking()
            await self._end_run(save=False)
            self._set_ring("")
            self.evidence.set_refusal(f"was refused by ring {ring_id!r} ({error}). Correct that, and join again")
        raise error

    # -- other incarnations of this node

    async def _outbid(self, known: int) -> None:
        """Restart with an incarnation above ``known``, unless a member has accepted the current incarnation."""
        async with self._changing:
            running = self.membership
            if running is None or running.settled or known < self._kernel.id.incarnation:
                return

            others = [member for member in running.members.values() if member.name != self._kernel.id.name]
            inserted = [member for member in others if not member.node.incarnation]
            await self._end_run(save=False)
            await self._renew(known)
            self._start_run(None, has_seeds=True)

            # The new run starts with an empty member list, so pass on what the old run knew.
            if met := [member.node.address for member in others if member.node.incarnation]:  # from the state file
                self.dialer.add(met, self._live_nodes, Origin.CONTACT)
            assert self.driver is not None
            for member in inserted:  # by the user, in the meantime
                self.driver.step(events.Insert(member.node, None if member.weight == 1 else member.weight))

    async def _join_again(self, name: str, contacts: Sequence[str]) -> None:
        """Rejoin the ring because the member ``name`` has invited this node.

        This starts a new run of the membership state machine, because the run that received the invitation ignores all
        events.
        """
        async with self._changing:
            if self.driver is not None and self.membership is None:  # it has not left or joined in the meantime
                logger.info("node %s is invited by %s, and joins again", self._kernel.id.name, name)
                await self._enter(self._kernel.links.me.ring, has_seeds=True)
                self.dialer.add(contacts, self._live_nodes, Origin.CONTACT)

    async def _rejoin(self, former: Sequence[str]) -> None:
        """Join again after an automatic removal: this node was only paused or cut off."""
        with self._while_joining():
            async with self._changing:
                if self.driver is None or self.membership is not None:  # it has left or joined in the meantime
                    return
                logger.info("node %s was removed automatically, and joins again", self._kernel.id.name)
                await self._enter(self._kernel.links.me.ring, has_seeds=True)
                self.dialer.add(former, self._live_nodes, Origin.CONTACT)
            with suppress(JoinTimeout):  # it keeps dialling
                await self.dialer.joined(_JOIN_TIMEOUT, alone=True, wait=False)

    # -- merge

    async def meet(self, node: NodeLike, timeout: float) -> None:
        """Merge this ring with that of another node; see `GossipRing.meet`."""
        driver = self.check()
        seed = parse_peer(node)
        deadline = now() + timeout
        name = await self._try_to_meet(driver, seed, deadline, timeout)
        try:
            while name is None:
                async with self._changing:  # a new run may be starting
                    driver = self.check()
                name = await self._try_to_meet(driver, seed, deadline, timeout)
        except JoinTimeout:
            raise
        except (ClusterError, OSError) as error:  # the first dial has succeeded, so callers expect only this error
            raise JoinTimeout(f"{node} did not accept this node: {error}") from error
        await driver.catch_up(name, deadline)  # its members arrive after its acceptance
        await self._after_join([name])

    async def _try_to_meet(self, driver: MembershipDriver, seed: Seed, deadline: float, timeout: float) -> str | None:
        """Dial a node, and return its name once it has accepted this node. Return None if it must be dialled again."""
        link = await dial_despite_crossing(self._kernel, seed, deadline)
        name = link.peer.name
        opens_by = now() + _OPENS_WITHIN
        if link.open and name in driver.membership.members and driver.membership.settled:
            return name

        # Wait for its HelloAck. An earlier acceptance does not count.
        self._accepted.pop(name, None)
        while name not in self._accepted:
            if now() >= deadline:
                text = f"{name} did not accept this node within {timeout:g} s"
                if driver.membership.ring.fence(name) >= link.peer.incarnation > 0:
                    text += ", because it was removed from this ring: use insert to bring it back"
                raise JoinTimeout(text)
            if now() >= opens_by and not link.open:  # as when one of the two nodes has taken a new incarnation
                return None
            driver.stepped.clear()
            await wait_for_event(driver.stepped, min(deadline - now(), _OPENS_WITHIN))
        return name if self.driver is driver else None

    # -- leave

    async def leave(self, timeout: float | None = None) -> None:
        """Leave the ring; see `GossipRing.leave`."""
        self._kernel.check_loop()
        async with self._changing:
            self._is_preset = False
            self.evidence.set_refusal("")
            if self.driver is None:
                self._end_removal()
                return

            if timeout is None:
                limit, timeout, setting = self._kernel.config.drain_timeout, _LEAVE_TIMEOUT, "Config.drain_timeout"
            else:
                limit, setting = timeout, "the timeout of the leave"
            try:
                await self.departure.prepare_leave(limit, timeout, setting)
                await self._leave(timeout)
            finally:
                self.departure.resume()

    async def _leave(self, timeout: float) -> None:
        """Leave the ring with `_part`. A cancellation only shortens the waits."""
        try:
            await self._part(timeout)
        except asyncio.CancelledError:
            await uninterrupted(self._part)(min(timeout, _CANCELLED_TIMEOUT))
            raise

    async def _part(self, timeout: float) -> None:
        """Tell the members, close the links, and end the run. Each step may be repeated."""
        await self._stop_seeking()
        await self._announce_leave(now() + timeout)
        self._set_ring("")
        await self._kernel.links.part_all(Reason.LEAVE, now() + timeout)
        await self._end_run(save=False)
        self._end_removal()
        await self._state_directory.clear()

    async def aclose(self, *, leave: bool, deadline: float) -> None:
        """Leave the ring, or only stop, and cancel all tasks."""
        async with self._changing:
            await self._stop_seeking()
            if leave:
                await self._announce_leave(min(deadline, now() + _LEAVE_TIMEOUT))
            await self._end_run(save=not leave)
            await self._tasks.aclose()
            if leave:
                await self._state_directory.clear()

    async def _stop_seeking(self) -> None:
        """Stop dialling the seeds, and wake any `join` that is waiting for them."""
        dialer, self.dialer = self.dialer, self._new_dialer()
        await dialer.aclose()

    def _new_dialer(self) -> SeedDialer:
        return SeedDialer(self._kernel, self._outbid, is_urgent=lambda: bool(self.evidence.isolation))

    async def _announce_leave(self, deadline: float) -> None:
        """Announce the leave to all live members, and wait for their acknowledgements."""
        if self.membership is not None and self.driver is not None:
            self.driver.step(events.Leave())
            await wait_for_event(self._left, deadline - now())

    async def _end_run(self, *, save: bool) -> None:
        self._was_removed, self._last_view = self.is_removed, self.last_view if self.is_removed else {}
        driver, self.driver = self.driver, None
        self._kernel.inbound.ring = None
        if driver is not None:
            self._refresh()
            await driver.aclose(save=save)

    # -- effects of the state machine that are not for links

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case events.Notify(event=event):
                if isinstance(event, (MemberLeft, MemberRemoved)):
                    self._member_gone(event.member)
                self._check_return()
                self._notify(event)
            case events.ReasonChanged(name=name):
                self._metadata.changed(name)

            case events.Accepted(name=name):
                if not self._accepted:
                    self._report_move()
                    if self._was_removed:
                        self._tasks.spawn(self._end_removal_later(self.driver), "return")
                self._accepted[name] = None
                self.dialer.note_accepted()
                self._check_return()

            # This run is over. Any next run is started by a task, because that has to wait for the lock.
            case events.StartAgain(after=after):
                self._tasks.spawn(self._outbid(after), "renew")
            case events.Stopped(verdict=verdict, is_automatic=is_automatic):
                former = [link.peer.address for link in self._kernel.links if link.peer.port]
                self._stopped(verdict, is_automatic=is_automatic)
                if is_automatic:
                    self._tasks.spawn(self._rejoin(former), "rejoin")
            case events.JoinAgain(name=name):
                link = self._kernel.links.get(name)  # it may be gone when the task runs
                contacts = [str(link.peer)] if link is not None and link.peer.port else []
                self._tasks.spawn(self._join_again(name, contacts), "invited")

            case events.LeaveAcknowledged():
                self._left.set()

    def _member_gone(self, member: Member) -> None:
        self._accepted.pop(member.name, None)
        if member.name == self._kernel.id.name:
            self._state_directory.weights[self.departure.reported.ring_id] = member.weight

    def _check_return(self) -> None:
        """End the removal of this node once it has been accepted, and has the state of the ring that removed it.

        Nodes that were removed together may accept each other first, and must not share all keys among themselves.
        """
        running = self.membership
        if running is not None and running.settled and running.ring.fence(self._kernel.id.name):
            self._end_removal()

    async def _end_removal_later(self, driver: MembershipDriver | None) -> None:
        """End the removal in any case, because a ring forgets it when all of its members restart."""
        await asyncio.sleep(_JOIN_TIMEOUT)
        if self.driver is driver:
            self._end_removal()

    def _stopped(self, verdict: MembershipVerdict, *, is_automatic: bool) -> None:
        me = self._kernel.id.name
        if not is_automatic:  # an operator's removal also ends the weight
            self._state_directory.weights.clear()
        self._refresh()
        self._tasks.spawn(self._stop_seeking(), "stop seeking")
        if verdict is MembershipVerdict.SUPERSEDED:
            logger.error("node %s has left ring %s: another live process has its name", me, self._kernel.links.me.ring)
            conflict = NameConflict(f"another live node is named {me!r}: give this one another name")
            self.dialer.note_conflict(conflict)
            self._notify(conflict)
        else:
            details = f", and does not rejoin by itself: {_WAY_BACK}"
            if is_automatic:
                details = " because it was down for too long"
            logger.warning("node %s was removed from ring %s%s", me, self._kernel.links.me.ring, details)
