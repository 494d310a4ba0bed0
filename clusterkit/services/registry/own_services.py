"""The services of this node: registers them, checks their health, and announces them to all members.

A service is *withheld* (not announced) from the moment its actor stops until another actor of that name has started.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from clusterkit.core.gossip.metadata import Check, OwnMetadata, watch_health
from clusterkit.core.kernel.events import ActorStopped
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import UsageError
from clusterkit.runtime import Tasks
from clusterkit.services.registry.offers import META_KEY, Offer, Service, check_meta, check_requirements, pack

logger = logging.getLogger("clusterkit.services")


class OwnService:
    """One service of this node, and the task that checks its health."""

    def __init__(self, offer: Offer) -> None:
        self.offer = offer
        self.check: asyncio.Task[None] | None = None
        self.has_ended = False  # whether its actor has stopped at least once
        self.is_withheld = False  # not announced, because no actor would answer

    def end_check(self) -> None:
        """Cancel the health check."""
        if self.check is not None:
            self.check.cancel()


class Registration:
    """One service of this node, from `Services.register`."""

    def __init__(
        self, own: OwnService, withdraw: Callable[[list[OwnService]], None], change: Callable[[OwnService, Offer], None]
    ) -> None:
        self._own = own
        self._withdraw = withdraw
        self._change = change

    def __repr__(self) -> str:
        return f"<Registration {self.module!r} of {self.resource!r}>"

    @property
    def module(self) -> str:
        """The name of the actor to call."""
        return self._own.offer.module

    @property
    def resource(self) -> str:
        """The resource that the service provides."""
        return self._own.offer.resource

    @property
    def healthy(self) -> bool:
        """The last result of the health check; True if the service has no check."""
        return self._own.offer.healthy

    async def deregister(self) -> None:
        """Withdraw the service. Does nothing if it is not registered any more, or was registered again."""
        self._withdraw([self._own])

    async def update(self, *, meta: Mapping[str, Any] | None = None, requirements: Iterable[str] | None = None) -> None:
        """Change the metadata or the requirements of the service.

        Raises the errors of `Services.register`, and `UsageError` if the service is not registered any more; then
        nothing is changed.
        """
        offer = self._own.offer
        if meta is not None:
            offer = replace(offer, meta=check_meta(meta))
        if requirements is not None:
            offer = replace(offer, requirements=check_requirements(requirements))
        self._change(self._own, offer)


class OwnServices:
    """The services of this node. ``announced`` is called after each change."""

    def __init__(self, kernel: Kernel, metadata: OwnMetadata, announced: Callable[[], None]) -> None:
        self.closed = False
        self.last_meta: dict[str, Any] = {}
        """The metadata from before `aclose`. The node's own handlers use its services until the actors have stopped."""
        self._kernel = kernel
        self._metadata = metadata
        self._announced = announced
        self._services: dict[Service, OwnService] = {}
        self._tasks = Tasks(f"services/{kernel.id.name}")
        kernel.events.on(ActorStopped, self._actor_stopped)

    async def register(self, offer: Offer, health: Check | None, interval: float) -> Registration:
        """Start the health check of a service, if it has one, and then announce the service."""
        own = OwnService(offer)
        try:
            if health is not None:
                await self._start_check(own, health, interval)
            before = self._services.get(offer.service)
            self._announce({**self._services, offer.service: own})
        except BaseException:
            own.end_check()
            raise
        if before is not None:
            before.end_check()
        return Registration(own, self._withdraw, self._change)

    async def _start_check(self, own: OwnService, health: Check, interval: float) -> None:
        """Start the health check, and wait for its first result, which comes within ``interval`` seconds."""
        first: asyncio.Future[None] = self._kernel.loop.create_future()

        def checked(healthy: bool) -> None:
            offer = replace(own.offer, healthy=healthy)
            if self._services.get(offer.service) is own and not self.closed:
                self._change(own, offer)
            else:
                own.offer = offer
            if not first.done():
                first.set_result(None)

        name = f"{own.offer.module} {own.offer.resource}"
        check = own.check = self._tasks.spawn(watch_health(health, interval, checked, name), f"health of {name}")
        await asyncio.wait((first, check), return_when=asyncio.FIRST_COMPLETED)
        self.check_open()
        if not first.done():
            raise UsageError(f"the check of the {name} stopped before it returned a result")

    async def deregister(self, module: str | Registration, resource: str | None = None) -> None:
        """See `clusterkit.services.registry.services.Services.deregister`."""
        if isinstance(module, Registration):
            await module.deregister()
            return
        services = [key for key in self._services if key[0] == module and resource in (None, key[1])]
        if not services and not self.closed:
            what = f"{module!r}" if resource is None else f"{module!r} of {resource!r}"
            raise UsageError(f"node {self._kernel.id.name} has no service {what} registered")
        self._withdraw([self._services[service] for service in services])

    def _withdraw(self, gone: list[OwnService]) -> None:
        """Withdraw the services in ``gone`` that are still registered."""
        found = {own.offer.service for own in gone if self._services.get(own.offer.service) is own}
        for service in found:
            self._services[service].end_check()
        if found and not self.closed:
            self._announce({service: own for service, own in self._services.items() if service not in found})

    def _change(self, own: OwnService, offer: Offer) -> None:
        """Replace the offer of the service ``own`` with ``offer``, and announce it. An error changes nothing."""
        self.check_open()
        if self._services.get(offer.service) is not own:
            raise UsageError(f"{offer.module!r} of {offer.resource!r} is not registered any more: register it again")
        before, own.offer = own.offer, offer
        try:
            self._announce(self._services)
        except BaseException:
            own.offer = before
            raise

    def _announce(self, own: dict[Service, OwnService]) -> None:
        """Replace the services of this node, and announce them. If this raises, nothing is changed."""
        before, self._services = self._services, own
        try:
            self._metadata.put(
                META_KEY, pack(service.offer for service in own.values() if not service.is_withheld) or None
            )
        except BaseException:
            self._services = before
            raise
        self._metadata.has_services = bool(own)
        self._announced()

    def check_open(self) -> None:
        """Raise `UsageError` if the node is closing, or runs on another loop."""
        if self.closed:
            raise UsageError(f"node {self._kernel.id.name} is closing: its services have been withdrawn")
        self._kernel.check_loop()

    # -- the actors of these services

    def _actor_stopped(self, event: ActorStopped) -> None:
        """Withhold the services of an actor that has stopped, unless another actor already has its name."""
        if self.closed:
            return
        for own in self._services.values():
            own.has_ended |= own.offer.module == event.name
        self._withhold(
            [
                own
                for own in self._services.values()
                if own.has_ended and not own.is_withheld and self._kernel.find(own.offer.module) is None
            ],
            withheld=True,
        )

    def actor_starts(self, name: str, started: asyncio.Future[None]) -> None:
        """Note that an actor named ``name`` is starting, so that its withheld services are announced again.

        That happens when the future ``started`` completes without an error.
        """
        if any(own.is_withheld and own.offer.module == name for own in self._services.values()):
            started.add_done_callback(lambda _: self._actor_started(name, started))

    def _actor_started(self, name: str, started: asyncio.Future[None]) -> None:
        failed = started.cancelled() or started.exception() is not None
        if not failed and not self.closed and self._kernel.find(name) is not None:
            back = [own for own in self._services.values() if own.is_withheld and own.offer.module == name]
            self._withhold(back, withheld=False)

    def _withhold(self, services: list[OwnService], *, withheld: bool) -> None:
        """Stop announcing some services, or announce them again."""
        if not services:
            return
        for own in services:
            own.is_withheld = withheld
        try:
            self._announce(self._services)
        except UsageError as error:  # the metadata is full: others were registered since
            for own in services:
                own.is_withheld = not withheld
            logger.error("%s cannot be offered again: %s", ", ".join(repr(own.offer.module) for own in services), error)

    # -- closing

    async def aclose(self) -> None:
        """Announce that this node's services can no longer be used, and stop the health checks."""
        self.closed = True
        self.last_meta = self._metadata.meta
        if self._services:
            closing = [replace(own.offer, healthy=False) for own in self._services.values() if not own.is_withheld]
            self._metadata.put(META_KEY, pack(closing) or None)
        await self._tasks.aclose()
