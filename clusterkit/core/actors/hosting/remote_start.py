"""Starts an actor on another node, and stops it when its owner or the caller's node is gone.

A node that allows this runs one `Starter`. For each start, the caller's node runs a `Tether`, which stands in for the
remote actor: it is owned and stopped where a local actor would be::

    owner  --- owns and watches --->  tether  <=== link ===>  actor
    `------------- caller's node ------------'               `- host -'

The link exists from before ``init``, because only a link tells both sides when one of them was taken for dead. Each
side exits when the other side has exited. The owner watches only the tether, and only once the start has returned. So
it is told of each exit exactly once, and never of a start that has raised, wherever a connection breaks.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Literal, TypeVar, cast, get_origin

from clusterkit.base.checks import Duration
from clusterkit.base.identity import NodeId
from clusterkit.core.actors.gen_server import GenServer, Stop
from clusterkit.core.actors.handlers import call, check_actor_name
from clusterkit.core.actors.hosting.table import ActorTable
from clusterkit.core.actors.ref import Ref
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.ownership import adopt, check_owner
from clusterkit.core.actors.running.process import Process, process_of
from clusterkit.core.actors.running.stop_policy import OVERTIME, OWNED, Phase
from clusterkit.core.actors.running.stopping import TETHER
from clusterkit.core.actors.running.waiting import wait_for_name
from clusterkit.core.actors.signals import NORMAL, SHUTDOWN, Down, Exit, reason_text
from clusterkit.core.actors.streams.ends import seen_from
from clusterkit.core.kernel.address import Address, as_chosen, missing
from clusterkit.core.kernel.exceptions import after_start
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.mailbox import Mailbox
from clusterkit.core.kernel.monitors import NOCONNECTION
from clusterkit.core.values.decorated import DecoratedArguments
from clusterkit.core.values.loaded_classes import home_of
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.signatures import UNTYPED, Signature, method_signature
from clusterkit.errors import ArgumentError, CallError, NodeDown, NoSuchServer, UsageError
from clusterkit.runtime import now

A = TypeVar("A", bound=GenServer)
StopOutcome = Literal["stopped", "missing", "refused"]
SentAddress = list[Any]
"""The fields of a `NodeId`, and an actor's serial number. Two `Ref` objects would double the cost of a start."""

STARTER = "clusterkit.starter"
_AFTER_STOP = 5.0  # seconds for the overtime of a stop, and for its answer
_LONGEST_STOP = 1e6  # seconds; a call cannot have an infinite timeout


def _constructor_of(cls: type) -> Signature:
    """Return the types by which the arguments of a class are converted."""
    if cls.__init__ is object.__init__:  # type: ignore[misc]
        return UNTYPED
    return method_signature(cls, "__init__", DecoratedArguments)


def _sent(process: Process) -> SentAddress:
    node = process.kernel.id
    return [node.name, node.host, node.port, node.incarnation, process.mailbox.serial]


def _received(sent: SentAddress, kernel: Kernel) -> Address:
    *node, serial = sent
    return seen_from(kernel, Address(NodeId(*node), serial, pinned=True))


# -- on the host


class Starter(GenServer):
    """Starts actors of the allowed classes for other nodes, and stops only those."""

    mailbox = Mailbox(overflow="block")

    def __init__(self, table: ActorTable) -> None:
        self._table = table
        self.classes: dict[str, type[GenServer]] = {}  # by module and qualified name
        self._started: set[Process] = set()  # until they exit

    @call(concurrent=True, cancellable=True)
    async def start(
        self, kind: str, args: bytes, kwargs: bytes, name: str | None, tether: SentAddress | None
    ) -> SentAddress | str:
        """Start an actor and return its address. The actor is detached if ``tether`` is None.

        If the class ``kind`` is not allowed, return the names of the allowed classes. The refusal is not raised,
        because the caller could mistake an exception for an error of ``init``.
        """
        kernel = self.node.kernel
        if (cls := self.classes.get(kind)) is None:
            return ", ".join(sorted(self.classes))
        if name is not None:
            await self._wait_for_name(name)
        if kernel.links.leaving:
            raise NodeDown(f"node {kernel.id.name} is stopping", node=kernel.id, target=kind, reason="leaving")

        constructor = _constructor_of(cls)
        positional = decode(args, "args", constructor.arguments, kernel)
        named = decode(kwargs, "kwargs", constructor.named, kernel)
        process = self.node.spawn(cls(*positional, **named), name, on_end=self._forget)
        self._started.add(process)

        if tether is not None:  # the end of this link comes here, and not to the actor's own ``handle_info``
            kernel.monitors.watch(_received(tether, kernel), lambda _: self._orphaned(process), linked=process.mailbox)
        try:
            await self._table.started(process)
        except Exception as error:  # noqa: BLE001 - ``init`` has run, even if its error, such as a store's, says "no"
            raise after_start(error) from error.__cause__
        return _sent(process)

    async def _wait_for_name(self, name: str) -> None:
        """Wait for the exit of an earlier actor called ``name``, if that actor is stopping.

        The node that started the earlier actor may already know that the actor is lost, and so ask for the name early.
        """
        await wait_for_name(self.node.kernel, name)
        former = self._table.get(name)
        if former is not None and former in self._started and former.phase > Phase.RUNNING:
            await former.join(OWNED + _AFTER_STOP)

    @call(concurrent=True)
    async def stop(self, to: str | int, reason: str, timeout: float, drain: bool) -> StopOutcome:
        """Stop an actor that `start` has started."""
        if (process := self._table.get(to)) is None:
            return "missing"
        if process not in self._started:
            return "refused"
        await self._table.stop(process.ref, reason, timeout=timeout, drain=drain)
        return "stopped"

    def _forget(self, process: Process, _reason: object) -> bool:
        self._started.discard(process)
        return False  # it is not restarted

    def _orphaned(self, process: Process) -> None:
        """Stop an actor whose tether has exited or has become unreachable."""
        if not process.started.done():
            process.kill()
        elif not process.kernel.links.leaving:  # a closing node stops its actors in their order
            process.stop(SHUTDOWN)  # now and not in the task, because the next message may ask for its name
            self.create_task(self._shut_down(process))

    async def _shut_down(self, process: Process) -> None:
        with suppress(NoSuchServer):
            await self._table.stop(process.ref, SHUTDOWN, timeout=OWNED, drain=True)


# -- on the caller's node


class Tether(GenServer):
    """The local stand-in for a remote actor. Stopping it stops that actor, and it exits with that actor's reason."""

    trap_exit = True
    actor: Ref[Any] | None = None  # from the answer to the start until the actor's exit

    async def handle_info(self, info: object) -> None:
        """Exit when the remote actor has exited, or when the `Starter` of its node is lost."""
        if isinstance(info, (Down, Exit)):
            self.actor = None
            raise Stop(info.reason if isinstance(info, Exit) else NOCONNECTION)

    async def terminate(self, reason: object) -> None:  # noqa: ARG002
        """Stop the remote actor, and allow it as much time as a local actor would get.

        If the request to stop fails, the actor is stopped through its link to this tether.
        """
        if self.actor is not None:
            left = process_of(self).stop_ends_at - OVERTIME.end - now()
            with suppress(CallError):
                await stop_remote(self.node.kernel, self.actor, SHUTDOWN, max(OWNED, left), drain=True)


class RemoteStarts:
    """Does the work of `Node.allow_start` and `Node.start_on`."""

    def __init__(self, node: Host, table: ActorTable) -> None:
        self._node, self._table = node, table
        self._numbers = count(1)  # of the tethers

    def allow(self, classes: tuple[type[GenServer], ...]) -> None:
        """Add classes to this node's `Starter`, and start the `Starter` if it is not running yet."""
        self._node.kernel.check_loop()
        for cls in classes:
            if not isinstance(cls, type) or not issubclass(cls, GenServer):
                raise ArgumentError(f"node.allow_start takes subclasses of GenServer, not {cls!r}")
        process = self._table.get(STARTER) or self._node.spawn(Starter(self._table), STARTER)
        cast("Starter", process.actor).classes.update({home_of(cls): cls for cls in classes})

    async def start(
        self,
        peer: NodeId | str,
        factory: Callable[[], A],
        *,
        name: str | None,
        owner: GenServer | None,
        detached: bool,
        timeout: Duration,
    ) -> Ref[A]:
        """Start an actor on ``peer``."""
        kernel = self._node.kernel
        kernel.check_loop()

        # Find every mistake before anything runs.
        cls, args, kwargs = _pack_factory(factory)
        if detached and (name is None or owner is not None):
            raise ArgumentError("detached=True needs a name, by which the actor can be found later, and takes no owner")
        if name is not None:
            check_actor_name(name)
        starter = self._node.ref(Starter, STARTER, on=peer).with_(timeout=timeout)
        parent = None if owner is None else check_owner(owner, kernel)
        if kernel.closed or (kernel.links.leaving and parent is None and not detached):
            raise UsageError(f"node {kernel.id.name} is closing: no actor can be started")

        if detached:
            return await _ask(kernel, starter, cls, args, kwargs, name, None)

        tether = self._node.spawn(Tether(), f"{TETHER}{next(self._numbers)}")
        if parent is not None:
            adopt(parent, tether)
        try:
            ref = await _ask(kernel, starter, cls, args, kwargs, name, _sent(tether))
        except BaseException:
            if not tether.exit_reason:
                tether.stop(NORMAL, drain=False)  # the link then ends the actor, if it was started after all
            raise
        _hold(tether, ref, parent)
        return ref


def _pack_factory[A: GenServer](factory: Callable[[], A]) -> tuple[type[A], bytes, bytes]:
    """Return the class of a factory, and its packed arguments and keywords."""
    given = factory if type(factory) is partial else None
    named = factory if given is None else given.func
    cls = get_origin(named) or named
    if not isinstance(cls, type) or not issubclass(cls, GenServer):
        raise ArgumentError(
            f"node.start_on takes a class, or a functools.partial of one as in partial(Cart, 3), not {named!r:.200}"
        )

    constructor = _constructor_of(cls)
    args = encode(given.args if given else (), "args", constructor.arguments)
    kwargs = encode(given.keywords if given else {}, "kwargs", constructor.named)
    return cast("type[A]", cls), args, kwargs


async def _ask[A: GenServer](kernel: Kernel, starter: Ref[Starter], cls: type[A], *request: Any) -> Ref[A]:
    """Call `Starter.start`, and return a reference to the new actor.

    If the node refuses to start the class, raise a `NoSuchServer` that names the remedy.
    """
    kind, host = home_of(cls), starter.node
    try:
        answer = await starter.call(Starter.start, kind, *request)
    except NoSuchServer as error:
        if error.executed != "no":  # it is the error of ``init``
            raise
        why = "it allows no class. Call node.allow_start there"
        raise NoSuchServer(f"{host.name} does not start {kind}: {why}", node=host, target=kind) from None

    if isinstance(answer, str):
        why = f"call node.allow_start there, with the class from that same module. It allows {answer or 'no class'}"
        raise NoSuchServer(f"{host.name} does not start {kind}: {why}", node=host, target=kind)
    return Ref(kernel, cls, as_chosen(_received(answer, kernel)))


def _hold(tether: Process, ref: Ref[Any], owner: Process | None) -> None:
    """Tell ``tether`` that ``ref`` is its remote actor, and link ``owner`` to that actor through the tether.

    This is the remote counterpart of `clusterkit.core.actors.running.ownership.link_to_owner`.
    """
    if not tether.exit_reason:
        cast("Tether", tether.actor).actor = ref
        # The answer may have overtaken the message that makes the link, and a broken connection may lose that message.
        if tether.kernel.monitors.link_of(tether.mailbox, ref.address) is None:
            tether.watching.monitor(_starter_of(tether.kernel, ref))

    if owner is None or owner.exit_reason:
        return
    if tether.exit_reason:
        owner.exited(ref.address, tether.exit_reason)
    else:
        owner.watching.link_through(tether.ref, ref)


async def stop_remote(kernel: Kernel, ref: Ref[Any], reason: object, timeout: float, *, drain: bool) -> None:
    """Stop an actor that `Node.start_on` has started on another node."""
    starter = _starter_of(kernel, ref).with_(timeout=min(max(timeout, 0), _LONGEST_STOP) + _AFTER_STOP)
    to = ref.address.to
    try:
        outcome = await starter.call(Starter.stop, to, reason_text(reason), timeout, bool(drain))
    except NoSuchServer:  # that node has no starter
        outcome = "refused"

    if outcome == "missing":
        raise NoSuchServer(missing(to, ref.node.name), node=ref.node, target=str(to))
    if outcome == "refused":
        raise UsageError(f"{ref!r} runs on {ref.node.name} and is not from start_on: only its own node can stop it")


def _starter_of(kernel: Kernel, ref: Ref[Any]) -> Ref[Starter]:
    """Return a reference to the `Starter` on the node of ``ref``.

    If ``ref`` is pinned to an incarnation of the node, so is the result, because a restarted node reuses serial
    numbers.
    """
    address = ref.address_for(kernel)
    return Ref(kernel, Starter, Address(address.node, STARTER, pinned=address.pinned))
