"""Starts, finds, suspends and stops the actors of one node."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import cached_property
from typing import Any, TypeVar

from clusterkit.base.contexts import asynccontextmanager
from clusterkit.core.actors.fields import fill_fields
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import check_actor_name
from clusterkit.core.actors.inspection import ActorInfo, ClassInfo, inspect_mailboxes
from clusterkit.core.actors.ref import Ref, check_ref
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.ownership import adopt, check_owner, link_to_owner
from clusterkit.core.actors.running.process import Process
from clusterkit.core.actors.running.stop_policy import Phase
from clusterkit.core.actors.running.stopping import (
    is_own,
    stop_one,
)
from clusterkit.core.actors.running.waiting import wait_for_name, waiting_for
from clusterkit.core.actors.signals import NORMAL, Down
from clusterkit.core.kernel.address import missing
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.turns import OWN_INBOX, current_turn
from clusterkit.errors import ArgumentError, NoSuchServer, UsageError
from clusterkit.runtime import Shielded, Tasks, now
from clusterkit.runtime.cancellation import TaskBody

A = TypeVar("A", bound=GenServer)


class ActorTable:
    """The running actors of a node, by serial number."""

    def __init__(self, node: Host, tasks: Tasks) -> None:
        self.processes: dict[int, Process] = {}  # from `spawn` until the exit, the oldest first
        self._node = node
        self._tasks = tasks
        self._mailboxes: dict[str, dict[int, Inbox]] = {}  # of the same actors, by class name and serial number
        self._on_ended = self._ended  # one bound method for all processes
        self._handled = 0  # messages handled by actors that have exited

    def __len__(self) -> int:
        return len(self.processes)

    @property
    def handled(self) -> int:
        """The number of messages handled so far, including by actors that have exited."""
        return self._handled + sum(process.handled for process in self.processes.values())

    @property
    def current(self) -> Process | None:
        """The actor in which the caller runs; None outside of actors."""
        process = self.processes.get(inbox.serial) if (inbox := OWN_INBOX.get()) is not None else None
        return process if process is not None and process.is_current else None

    @cached_property
    def failed(self) -> asyncio.Future[str]:
        """Completes when an actor linked to the node fails. The result names the actor and the reason."""
        return self._node.kernel.loop.create_future()

    # -- starting

    async def start(self, actor: A, name: str | None, *, link: bool, owner: GenServer | None) -> Ref[A]:
        """Start one of the program's actors. See `Node.start`."""
        kernel = self._node.kernel
        if kernel.closed:
            raise UsageError(f"node {kernel.id.name} is closed: no actor can be started")
        kernel.check_loop()
        if not isinstance(actor, GenServer):
            raise ArgumentError(f"node.start takes a GenServer object, such as Cart(), not {actor!r}")
        if link and owner is not None:
            raise ArgumentError("node.start takes owner= or link=True, not both: an owner is already told of the exit")

        if name is not None:
            check_actor_name(name)
            await wait_for_name(kernel, name)

        if owner is not None:
            return await self._start_owned(actor, name, check_owner(owner, kernel))
        # On a closing node, the new actor needs a place in the order of stopping.
        root = self._root_of_late_start() if kernel.links.leaving else None
        process = self._node.spawn(actor, name)
        if root is not None:
            root.started_late += (process,)

        # Wait for `init`. A link is to the actor that calls this, or to the node if no actor does.
        if not link:
            return await self.started(process)
        if (starter := self.current) is not None:
            return await self._link_to_actor(process, starter)
        return await self._link_after_start(process, self._outer_actor())

    async def _start_owned(self, actor: A, name: str | None, owner: Process) -> Ref[A]:
        process = self._node.spawn(actor, name)
        adopt(owner, process)
        ref = await self.started(process)  # the owner is not told of a start that fails or is cancelled
        link_to_owner(owner, process)
        return ref

    async def _link_to_actor(self, process: Process, starter: Process) -> Ref[Any]:
        starter.watching.link(process.ref)
        try:
            return await self.started(process)
        except asyncio.CancelledError:
            if not starter.actor.trap_exit:
                starter.watching.unlink(process.ref)  # giving up on a start must not stop the starter
            raise

    def _outer_actor(self) -> Process | None:
        """Return the actor of the program for which the calling plain task works, as a task of ``gather`` does.

        A task that has outlived the handler which created it works for nobody. For example, the connections of a
        server inherit the context of the ``init`` that opened it.
        """
        outer = self.processes.get(inbox.serial) if (inbox := OWN_INBOX.get()) is not None else None
        if outer is None or outer.mailbox is not inbox or is_own(outer):
            return None
        request = current_turn()  # None below `GenServer.create_task`
        return outer if request is None or request.holder is outer else None

    async def _link_after_start(self, process: Process, outer: Process | None) -> Ref[Any]:
        """Link an actor to ``outer``, or to the node. A failed start only raises, so that ``gather`` can collect it."""
        ref = await self.started(process)
        if outer is not None and not outer.exit_reason:
            link_to_owner(outer, process)
        elif outer is not None and outer.exit_reason != NORMAL:
            process.exited(outer.ref.address, outer.exit_reason)
        self._node.kernel.monitors.watch(ref.address, lambda _: self._linked_ended(process, outer))
        return ref

    def _root_of_late_start(self) -> Process:
        """Return the topmost supervisor or owner of the calling actor, or the calling actor if it has neither.

        An actor that the caller starts on a closing node is stopped right after the returned actor.

        Raises `UsageError` unless the caller is a handler or a task of an actor that has not begun to terminate.
        """
        request = current_turn()  # also in the tasks that a handler has created
        actor = request.holder if request is not None and request.holder is not None else self.current
        if not isinstance(actor, Process) or actor.phase >= Phase.TERMINATING or actor.kernel is not self._node.kernel:
            raise UsageError(f"node {self._node.kernel.id.name} is closing: no actor can be started")
        return actor.root

    def _linked_ended(self, process: Process, outer: Process | None) -> None:
        if outer is not None and outer.exit_reason != NORMAL:
            return  # the node takes over only the links of an actor that has finished its work
        reason = process.exit_reason  # the monitor says "noproc" if it exited before `start` returned
        if reason != NORMAL and not self._node.kernel.links.leaving and not self.failed.done():
            self.failed.set_result(f"{process.mailbox.shown} exited: {process.fault or reason}")

    def spawn(
        self,
        actor: GenServer,
        name: str | None,
        parent: Process | None,
        on_end: Callable[[Process, object], bool] | None,
        make: Callable[..., Process],
    ) -> Process:
        """Start an actor. See `Host.spawn`."""
        node, kernel = self._node, self._node.kernel
        fill_fields(actor)
        process = make(actor, kernel, node, name, tasks=self._tasks, ended=self._on_ended, parent=parent, on_end=on_end)
        self.processes[process.mailbox.serial] = process
        self._mailboxes.setdefault(type(actor).__name__, {})[process.mailbox.serial] = process.mailbox
        process.task = self._tasks.spawn(TaskBody(process.run(), process.kernel.loop), process.mailbox.shown)
        return process

    async def started(self, process: Process) -> Ref[Any]:
        """Wait for an actor's ``init`` and raise its error, if any. If this is cancelled, kill the actor."""
        try:
            with waiting_for(process):
                await process.started
        except asyncio.CancelledError:
            process.kill()
            raise
        except Exception:
            if process.has_owned and process.task is not None:
                await asyncio.wait([process.task])  # it stops what it owns, which has a deadline
            raise
        return process.ref

    def _ended(self, process: Process) -> None:
        serial, kind = process.mailbox.serial, type(process.actor).__name__
        self.processes.pop(serial, None)
        del self._mailboxes[kind][serial]
        if not self._mailboxes[kind]:
            del self._mailboxes[kind]
        self._handled += process.handled

    # -- finding

    def get(self, to: str | int) -> Process | None:
        """Return the actor with this name or serial number, or None."""
        mailbox = self._node.kernel.find(to)
        return self.processes.get(mailbox.serial) if mailbox is not None else None

    def find(self, ref: Ref[Any] | str) -> Process:
        """Return the local actor with this reference or name. Raises `NoSuchServer` or `UsageError`."""
        kernel = self._node.kernel
        kernel.check_loop()
        if not isinstance(ref, str) and check_ref(ref).address_for(kernel).node is not None:
            raise UsageError(f"{ref!r} runs on {ref.node.name}: this operation works only on the actor's own node")
        to = ref if isinstance(ref, str) else ref.address.to
        process = self.get(to)
        if process is None:
            raise NoSuchServer(missing(to, kernel.id.name), node=kernel.id, target=str(to))
        return process

    def inspect(self) -> list[ActorInfo]:
        """List the actors by serial number."""
        return [inspect_process(process, now()) for _, process in sorted(self.processes.items())]

    def inspect_classes(self) -> dict[str, ClassInfo]:
        """Summarize the running actors by class name. O(actors), but 10,000 take only milliseconds."""
        return {name: inspect_mailboxes(own.values()) for name, own in self._mailboxes.items()}

    def find_handler(self, task: asyncio.Task[Any]) -> tuple[str, str] | None:
        """Return the actor and the handler that a task runs for. Callable from any thread."""
        return find_handler(list(self.processes.values()), task)

    @asynccontextmanager
    async def monitor(self, ref: Ref[Any]) -> AsyncIterator[Awaitable[Down]]:
        """Wait for an actor on any node to exit. See `Node.monitor`."""
        kernel = self._node.kernel
        kernel.check_loop()
        down: asyncio.Future[Down] = kernel.loop.create_future()

        def ended(reason: str) -> None:
            if not down.done():
                down.set_result(Down(ref, reason, monitor))

        monitor = kernel.monitors.watch(check_ref(ref).address_for(kernel), ended)
        try:
            yield Shielded(down)
        finally:
            kernel.monitors.unwatch(monitor)

    # -- suspending and stopping

    async def hold(self, ref: Ref[Any] | str, timeout: float, *, held: bool) -> None:
        """Suspend an actor if ``held`` is true, and otherwise resume it.

        Raises `TimeoutError` if the actor's handler still runs after ``timeout`` seconds.
        """
        process = self.find(ref)
        done = process.hold(held=held)
        if not process.is_current:
            assert process.task is not None
            await asyncio.wait({done, process.task}, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if not done.done() and not process.task.done():
                raise TimeoutError(f"{process.mailbox.shown} is busy with {process.handling!r}")

    def spare_owner(self, ref: Ref[Any], reason: object) -> None:
        """Unlink the calling owner from an actor that it is about to stop normally, unless it wants an `Exit`."""
        owner = self._outer_actor()
        if reason == NORMAL and owner is not None and owner.has_owned and not owner.actor.trap_exit:
            owner.watching.unlink(ref)

    async def stop(self, ref: Ref[Any] | str, reason: object, *, timeout: float, drain: bool) -> None:
        """Stop an actor, and cut its work short if that takes more than ``timeout`` seconds."""
        process = self.find(ref)
        if process.is_owned:
            self.spare_owner(process.ref, reason)
        process.stop(reason, drain=drain)
        if not process.is_current:  # an actor that stops itself exits after the current handler
            with waiting_for(process):
                await stop_one(process, timeout)


def inspect_process(process: Process, now: float) -> ActorInfo:
    """Return the state of one actor; ``now`` is loop time."""
    mailbox = process.mailbox
    return ActorInfo(
        serial=mailbox.serial,
        name=mailbox.name,
        kind=type(process.actor).__name__,
        depth=mailbox.depth(now),
        size=mailbox.size,
        limit=mailbox.limit,
        handler=process.handling,
        since=now - process.since if process.handling is not None else None,
        beside=process.concurrent_handlers,
        handled=process.handled,
        suspended=process.suspended,
        watchers=len(mailbox.watchers),
        age=now - process.born,
    )


def find_handler(processes: Iterable[Process], task: asyncio.Task[Any]) -> tuple[str, str] | None:
    """Return the actor and handler that a task runs for, or None. Callable from any thread."""
    for process in processes:
        if (handler := process.handler_of(task)) is not None:
            return process.mailbox.shown, handler
    return None
