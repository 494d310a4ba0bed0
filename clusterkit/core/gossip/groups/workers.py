"""Follows the other workers of a group on this machine, through the group's folder.

- A worker that took its slot before this worker may have data, and is alive while it holds the slot. It is *unmet*
  until it is a member, has answered from outside the ring, or has ended. Later workers treat this worker the same way.
- The folder is restored if something removes it.
- When the worker with the machine's seed port has gone, another worker listens there as well as on its own port.
- A child of ``Node.start_processes`` may be computing, so it leaves clients and new nodes to its parent.
"""

import asyncio
import logging
from contextlib import suppress

from clusterkit.base.backoff import Backoff
from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.disk.local_group import LocalGroup
from clusterkit.core.disk.sites import SiteFile
from clusterkit.core.gossip.discovery import name_of
from clusterkit.core.gossip.formation import shared_address
from clusterkit.core.gossip.groups.addresses import Addresses
from clusterkit.core.gossip.members import PARENT_KEY, MemberUp
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.events import LinkDown
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ListenError, StateError
from clusterkit.runtime import NoThread, Tasks, in_thread, on_beat, uninterrupted, wait_for_event

logger = logging.getLogger("clusterkit.ring")

_SOON, _INTERVAL = 0.05, 1.0  # seconds between two looks: after a change, and otherwise


class Workers:
    """One listening worker's view of the other workers on its machine. It follows them until `aclose`."""

    def __init__(
        self, place: LocalGroup, addresses: Addresses, kernel: Kernel, ring: GossipRing, site: SiteFile | None = None
    ) -> None:
        self._site = site
        self._place = place
        self._addresses = addresses
        self._kernel = kernel
        self._ring = ring
        self._unmet = dict(place.earlier)  # the address of each unmet worker, by its slot; it only shrinks
        self._parent_address: str = ring.own_metadata.meta.get(PARENT_KEY, "")  # empty unless this worker is a child
        self._is_announced = False  # this worker's slot has its address
        self._ports: set[int] = set()  # the ports at which this worker answers
        self._warnings = WarningLimit(size=1)
        self._has_changed = asyncio.Event()
        self._tasks = Tasks(f"workers/{kernel.id.name}")
        self._unfollow = ring.on(LinkDown, lambda _: self._has_changed.set())
        self._stop_checking = ring.on(MemberUp, self._check_address)

    def _check_address(self, event: MemberUp) -> None:
        """Warn once if a member announces this worker's address, even if the cluster works through its seeds."""
        if problem := shared_address([self._kernel.id, event.member.node]):
            logger.warning("node %s %s", self._kernel.id.name, problem)
            self._stop_checking()

    async def find(self) -> list[str]:
        """Return the addresses of the other workers. Raises `StateError`.

        The first call writes this worker's address into its slot. The worker is in its ring by then, so a worker that
        finds it is never refused with `NotInRing`.
        """
        await self._announce()
        slots = await in_thread(self._place.slots)
        self._unmet = {number: slots[number] for number in self._unmet if number in slots}
        return [address for address in slots.values() if address]

    @uninterrupted  # the slot's file must stay open while the thread writes it
    async def _announce(self) -> None:
        if not self._is_announced:
            me = self._kernel.id
            if self._addresses.is_networked:
                await in_thread(lambda: self._place.offer_port(me.port))
            # Whoever reads a child's slot is led to its parent (rule 6 for children).
            await in_thread(lambda: self._place.announce(self._parent_address or str(me)))
            self._is_announced = True

    def unmet(self) -> list[str]:
        """Return the addresses of the workers that started earlier, may have data, and are not members of the ring.

        A worker that is still starting is described by its slot number instead.
        """
        for number, address in list(self._unmet.items()):
            node = self._ring.get(name_of(address)) if address else None
            is_member = node is not None and node.incarnation and str(node) == address
            if is_member or self._ring.is_outside(address):
                del self._unmet[number]
        return [address or f"number {number}, which is starting" for number, address in self._unmet.items()]

    async def start(self) -> None:
        """Keep following the workers, after the join. Raises `StateError` if this worker cannot be announced."""
        await self._announce()
        self._ports.add(self._kernel.id.port)
        self._tasks.spawn(self._run(), "workers")

    async def _run(self) -> None:
        backoff = Backoff(_SOON, _INTERVAL)
        while True:
            self._has_changed.clear()
            try:
                await self._look()
                self._warnings.reset()
            except (StateError, NoThread) as error:
                if self._warnings.allows(str(error)):
                    logger.error("new workers may not find node %s: %s", self._kernel.id.name, error)
            if await wait_for_event(self._has_changed, on_beat(backoff.next())):
                backoff.reset()
                await asyncio.sleep(_SOON)

    async def _look(self) -> None:
        if not self._place.is_intact:  # a few microseconds, so not worth a thread
            await self._repair()
        if self.unmet():
            await self.find()

        # Clients dial the seed port, so a child does not take it over (rule 6 for children).
        may_be_seed = self._addresses.is_networked and not self._parent_address
        if may_be_seed and (port := self._place.seed_port) and port not in self._ports:
            with suppress(ListenError):  # as long as another worker has it
                host, own_port = self._addresses.listen_host, port - self._addresses.port_offset
                await self._kernel.links.acceptor.listen_also(host, own_port)
                self._ports.add(port)

    @uninterrupted
    async def _repair(self) -> None:
        name, folder = self._kernel.id.name, self._place.folder
        is_same = await in_thread(self._place.repair)
        if self._site is not None:
            await in_thread(self._site.restore)
        if is_same:
            logger.warning("node %s has restored its entry in %s, which something had removed", name, folder)
        else:
            logger.error(
                "%s was removed while node %s was running, and later workers have started a separate group there."
                " Restart all workers, and set CLUSTERKIT_LOCAL_DIR to a folder that nothing cleans",
                folder,
                name,
            )

    async def aclose(self) -> None:
        """Stop following the other workers and the events of the ring."""
        self._unfollow()
        self._stop_checking()
        await self._tasks.aclose()
