"""``node.actors(Cart)``: the classes of actors by key that a node holds or calls. This module wires their parts."""

import asyncio
import inspect
import logging
import typing
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, NamedTuple, Protocol, TypeVar

from clusterkit.base.checks import Duration
from clusterkit.base.text import one_line
from clusterkit.core.actors.close_plan import Stage
from clusterkit.core.actors.gen_server import LATER_METHODS, GenServer
from clusterkit.core.actors.hosting.definitions import note_definition
from clusterkit.core.actors.parameters import signature_of
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.stop_policy import KEYS_SHARE, LAST_SAVES
from clusterkit.core.values.loaded_classes import defined_as, home_of
from clusterkit.errors import ConfigError, UsageError
from clusterkit.runtime import Tasks, gather_all, now, until
from clusterkit.services.keyed.actors import Actors, proxy_class
from clusterkit.services.keyed.alarms.clock import FailingAlarm
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.grants import Grants
from clusterkit.services.keyed.holder import ClassHolder
from clusterkit.services.keyed.model.options import ActorOptions, Save
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.sender import CastOutbox, KeySender
from clusterkit.services.keyed.state.actor_state import Persistence
from clusterkit.services.keyed.state.storage import ActorImports, SnapshotStore, check_class_name
from clusterkit.services.store.sql.database import database_of
from clusterkit.services.store.stores import Stores

logger = logging.getLogger("clusterkit.actors")

_MANY_KEYS = 1_000  # with more running keys, all are saved first: stopping them leaves little CPU time for writes
A = TypeVar("A", bound=GenServer)
_MAX_ROUTED = 1_000  # classes; a client can send any name
NOT_STATE = frozenset((*dir(GenServer), "key")) - LATER_METHODS
"""The attributes of an actor that are never saved."""


class StoreHost(Host, Protocol):
    """A node whose stores are open."""

    store: Stores


class ClassRoutes(NamedTuple):
    """The parts that a node needs to send to the actors of one class. They depend only on the name of the class."""

    store: SnapshotStore
    owners: ActorOwners
    sender: KeySender
    casts: CastOutbox


class ClassParts(NamedTuple):
    """All of a node's parts for one class."""

    cls: type[GenServer]
    options: ActorOptions
    actors: Actors[Any]
    owners: ActorOwners
    sender: KeySender
    casts: CastOutbox
    holder: ClassHolder | None
    former: tuple[type[GenServer], ...] = ()
    """The earlier definitions of the class, which other modules may still refer to."""


class ActorClasses:
    """Actors by key: call this object with a class to get its `Actors`.

    A node that has left its ring, or was removed from it, runs no actors by key until it is back. On its own it would
    find no saved state, and would start every key from scratch. With a database it finds the state there, so a
    member that was removed keeps its actors.
    """

    def __init__(self, node: Host) -> None:
        self._node = typing.cast("StoreHost", node)
        self.imports = ActorImports(node)
        """For backups. Not part of the public interface."""
        self._tasks = Tasks(f"actors/{node.kernel.id.name}")
        self._classes: dict[str, ClassParts] = {}
        self._routes: dict[str, ClassRoutes] = {}  # also for classes that only clients call
        self._needs_members = 0  # how many members its next ring must have before this node holds keys again
        self._is_in_ring = self._is_leaving = self._is_closing = self._is_closed = False
        node.ring.own_metadata.follow(self._look)
        self._stay = node.ring.own_metadata.before_leave(self._leave, remains=self._remains, undo=self._hold_again)
        node.close_plan.add(Stage.BEFORE_ACTORS, self._move)

    def __call__(  # noqa: PLR0913 - keyword options
        self,
        cls: type[A],
        *,
        name: str | None = None,
        hold: bool | None = None,
        save: Save | None = None,
        idle_timeout: Duration | None = None,
        max_actors: int | None = None,
        max_memory: int | None = None,
        factory: Callable[[], A] | None = None,
        alarm_attempts: int | None = None,
        alarm_backoff: Duration | None = None,
        max_overdue: int | None = None,
        init_timeout: Duration | None = None,
        terminate_timeout: Duration | None = None,
        move_timeout: Duration | None = None,
    ) -> Actors[A]:
        """Return the actors of a class by key, and let this member run its share of them.

        - ``name``: the name under which members know the class and save its state. The default is the class's name.
        - ``hold=False``: this member calls the actors but runs none. It still stores replicas of their state.
        - ``save``: a changed state is saved "before" the reply is sent (the default), half a second "after" it, or
          "never".
        - ``idle_timeout`` (120): an actor without a task or a pending ``send_after`` stops after this many seconds
          without a message.
        - ``max_actors`` (100,000) and ``max_memory`` (bytes, no limit): above these limits, the longest idle actors
          stop earlier: those with a repeating timer last, and those with a task or a pending ``send_after`` never.
          Each is estimated at 5 KiB plus twice its packed state. The store's replicas do not count.
        - ``factory``: a function that creates an actor, for a class that takes arguments. It is also called to
          check the class. Keep the settings that it passes under names that begin with ``_``.
        - ``alarm_attempts``: how many times a failing alarm is tried before it is reported as a `DeadLetter` and
          removed; a repeating one continues with its next occurrence. By default it is reported after ten attempts,
          and tried until it succeeds, unless it has killed its process ten times.
        - ``alarm_backoff`` (1): the seconds before the second attempt. The delay doubles each time, up to five minutes.
        - ``max_overdue`` (50): how many keys work on overdue alarms at a time, for example after downtime. The oldest
          come first, and delay neither calls to other keys nor alarms that are on time.
        - ``init_timeout`` and ``terminate_timeout`` (300): the seconds after which these callbacks are cancelled.
          Callers that wait for ``init`` then get `CallTimeout`, and the next message starts the actor again. Until
          then ``init`` outlasts its callers, so if it waits for a pool of connections, set this close to their timeout.
          Otherwise starts pile up while the database is slow, and delay new keys long after that.
        - ``move_timeout`` (2): the seconds that concurrent handlers and deferred replies get when their key moves.
          Its new messages wait meanwhile. A closing node waits for up to half of `Config.drain_timeout` instead.

        The first call on a node sets the options, and later calls return the same actors. A class that a notebook cell
        or a reloaded module has defined again replaces the earlier definition, and its actors start again from their
        saved state. Only ``factory`` may change with it.

        Raises `ConfigError` if an option is invalid or differs from the first call, if the fields cannot be saved, or
        if the class does not declare whether a public attribute is state.

        The annotated attributes of the class are its state, and so is an attribute to which ``__init__`` gives a blank
        value, such as ``[]``, ``0`` or None. Any other public attribute is refused, unless it is a method, a property,
        or an immutable constant in capitals such as ``MAX_SIZE = 100``. If ``init`` or a handler sets such an
        attribute, the call fails and its changes are not saved. With ``save="never"``, only a mutable class attribute
        is refused. An empty private container in the class, such as ``_cache = {}``, is refused unless it is a
        ``ClassVar``, because all keys would share it.

        ``init`` may add to a saved value: it may fill in None or an empty text, add an element, or count up by one. Any
        other change fails the start with `ConfigError`. To replace a value at every start, call
        ``self.continue_with(None)`` in ``init``, and do it in ``handle_continue``.

        An alarm whose process dies while it runs has failed too. The first two deaths never end an alarm, because
        another alarm may have caused them. Alarms that were interrupted twice run one at a time, to find the culprit.
        For this, an alarm that is overdue after a restart or a move costs one more write. A handler that sets its own
        alarm again and then calls ``save_state`` has made a new alarm, whose count starts at zero.
        """
        if not isinstance(cls, type) or not issubclass(cls, GenServer):
            raise ConfigError(f"node.actors takes a class that is derived from GenServer, not {cls!r:.80}")

        # None means "not given". Only the given options are compared with the options of the first call.
        limits = {"max_actors": max_actors, "max_memory": max_memory, "max_overdue": max_overdue}
        alarms = {"alarm_attempts": alarm_attempts, "alarm_backoff": alarm_backoff}
        times = {"idle_timeout": idle_timeout, "init_timeout": init_timeout, "terminate_timeout": terminate_timeout}
        options: dict[str, Any] = {"hold": hold, "save": save, "factory": factory, "move_timeout": move_timeout}
        options |= limits | alarms | times
        given = {option: value for option, value in options.items() if value is not None}
        wanted = ActorOptions(**given)

        if name is None:
            name = self._name_of(cls)
        if (parts := self._classes.get(check_class_name(name))) is None:
            parts = self._classes[name] = self._add(cls, name, wanted)

        # A later call passes the same class, a new definition of it, or an earlier definition, which changes nothing.
        changed = [option for option in given if getattr(wanted, option) != getattr(parts.options, option)]
        if parts.cls is not cls:
            if cls not in parts.former:
                self._classes[name] = self._redefine(parts, cls, name, wanted.factory, changed)
        elif changed:
            raise ConfigError(
                f"node.actors({name}) was called with another {changed[0]} before: only the first call sets options"
            )
        return parts.actors

    def _name_of(self, cls: type[GenServer]) -> str:
        for name, parts in self._classes.items():
            if parts.cls is cls or cls in parts.former:
                return name
        return next((name for name, parts in self._classes.items() if _redefines(cls, parts.cls)), cls.__name__)

    def parts_of(self, cls: type[GenServer]) -> ClassParts:
        """Return the parts of a class that has been passed to ``node.actors``. For the testing tools."""
        return next(parts for parts in self._classes.values() if parts.cls is cls)

    def failing_alarms(self) -> Iterator[tuple[str, FailingAlarm]]:
        """List the alarms of this member's keys that keep failing, each with the name of its class. For ``status``."""
        for name, parts in self._classes.items():
            if parts.holder is not None:
                yield from ((name, failing) for failing in parts.holder.alarm_clock.failing())

    def routes_to(self, name: str) -> ClassRoutes:
        """Return the routes to the actors of a class, which this node need not have. For the client gateway."""
        if name not in self._routes and len(self._routes) >= _MAX_ROUTED:
            raise ConfigError(
                f"this member already sends to the maximum of {_MAX_ROUTED:,} actor classes, and cannot add {name!r}"
            )
        return self._routes.get(name) or self._routes_to(check_class_name(name))

    def _routes_to(self, name: str) -> ClassRoutes:
        if (routes := self._routes.get(name)) is None:
            node, kernel = self._node, self._node.kernel
            store = SnapshotStore(node.store, name, kernel.config.call_timeout)
            owners = ActorOwners(node, name, store.ring_key)
            sender = KeySender(node, name, owners, Grants(kernel, name, owners, store))
            casts = CastOutbox(kernel, sender, Tasks(f"casts/{kernel.id.name}", self._tasks, logged=False))
            node.close_plan.casts.append(casts.describe)
            routes = self._routes[name] = ClassRoutes(store, owners, sender, casts)
        return routes

    def _add(self, cls: type[GenServer], name: str, options: ActorOptions) -> ClassParts:
        node, kernel = self._node, self._node.kernel
        if self._is_closed:
            raise UsageError(f"node {kernel.id.name} is closing or closed, so it accepts no new actor class")
        kernel.check_loop()
        if options.hold:
            note_definition(node, cls)
        store, owners, sender, casts = self._routes_to(name)
        persistence = self._persistence(cls, options, store) if options.hold else None
        holder = None
        if persistence is not None:
            holder = ClassHolder(node, name, options, owners, persistence, has_alarms=options.save != "never")
            owners.announce(holds=not (self._needs_members or self._is_closing))
            if self._is_closing:
                self._stand_by(holder, owners)
            node.spawn(holder, owners.server)
        actors = Actors[Any](proxy_class(cls, name, sender.call, casts.cast, sender.kill, kernel), owners, store)
        return ClassParts(cls, options, actors, owners, sender, casts, holder)

    def _persistence(self, cls: type[GenServer], options: ActorOptions, store: SnapshotStore) -> Persistence:
        writers = Tasks(f"actors/{self._node.kernel.id.name}", self._tasks, logged=False)
        return Persistence(*_schema_of(cls, options), store, writers)

    def _redefine(
        self, parts: ClassParts, cls: type[GenServer], name: str, factory: Callable[[], Any] | None, changed: list[str]
    ) -> ClassParts:
        """Replace a class by its new definition, which takes over the saved states. Raises `ConfigError`."""
        kernel = self._node.kernel
        if not _redefines(cls, parts.cls):
            text = f"another class has the name {name!r} on this node: pass name=... for this one"
            if home_of(cls) == home_of(parts.cls):
                text += (
                    ". If it is the same class and was redefined, close the node and open it again to keep its state"
                )
            raise ConfigError(text)
        if changed := [option for option in changed if option != "factory"]:
            raise ConfigError(
                f"{name} was redefined with another {changed[0]}: close the node and open it again for that"
            )

        # The holder stops its running actors, which then start again as objects of the new class.
        kernel.check_loop()
        options = replace(parts.options, factory=factory or parts.options.factory)
        if parts.holder is not None:
            schema, defaults = _schema_of(cls, options)
            if schema.cls in (parts.cls, *parts.former):
                raise ConfigError(
                    f"{name} was redefined, but its factory creates the earlier class: pass a new factory"
                )
            note_definition(self._node, cls)
            parts.holder.redefine(schema, defaults)

        # The `Actors` object stays the same, because the program already refers to it.
        proxy = proxy_class(cls, name, parts.sender.call, parts.casts.cast, parts.sender.kill, kernel)
        parts.actors._redefine(proxy)  # noqa: SLF001 - it is not for programs
        logger.info("%s was redefined, and its actors start again from their saved state", one_line(name))
        return parts._replace(cls=cls, options=options, former=(*parts.former, parts.cls))

    # -- leaving and coming back

    def _look(self, _: str) -> None:
        ring = self._node.ring
        was_in_ring, self._is_in_ring = self._is_in_ring, bool(ring.id)
        if was_in_ring and not ring.id:
            has_left, self._is_leaving = self._is_leaving, False
            if has_left or database_of(self._node) is None:
                self._hold_with(1 if has_left else 2)  # a removed member is a ring of one while it dials the others
        elif ring.id and 0 < self._needs_members <= len(ring):
            self._hold_with(0)

    def _hold_with(self, members: int) -> None:
        self._needs_members = members
        for parts in self._classes.values():
            if parts.holder is not None and not self._is_closing:
                parts.owners.announce(holds=not members)

    async def _leave(self, deadline: float) -> None:
        self._is_leaving = True
        holders = [parts.holder for parts in self._classes.values() if parts.holder]
        if sum(holder.running_keys for holder in holders) > _MANY_KEYS:
            with ExitStack() as stack, suppress(TimeoutError):
                for holder in holders:
                    stack.enter_context(holder.saving_first())
                await until((now() + deadline) / 2, gather_all(holder.save_postponed() for holder in holders))
        await asyncio.gather(*(holder.hand_over(deadline) for holder in holders))

    def _remains(self) -> str:
        """Describe the actors that have not stopped for a leave, although another member holds their class."""
        parts = self._classes.values()
        count = sum(one.holder.running_keys for one in parts if one.holder is not None and one.owners.holders)
        return f"{count} actors by key" if count else ""

    def _hold_again(self) -> None:
        self._is_leaving = False
        self._hold_with(self._needs_members)

    def _stand_by(self, holder: ClassHolder, owners: ActorOwners) -> None:
        holder.stop_alarms()
        owners.may_stand_in = self._node.close_plan.drains and not (self._needs_members or self._is_closed)

    async def _move(self) -> None:
        """Let the actors of a closing node save and move, while its other actors still run."""
        plan = self._node.close_plan
        plan.add(Stage.AFTER_PROGRAM, self.aclose)  # only now, so that it comes before what a ``terminate`` may use
        self._is_closing = True
        self._stay()
        await self._give_up_keys((plan.deadline - now()) * KEYS_SHARE)

    async def _give_up_keys(self, timeout: float) -> None:
        """Deliver this node's casts and stop its actors. Running handlers may add classes meanwhile."""
        deadline = now() + timeout
        for routes in list(self._routes.values()):
            await routes.casts.drain(deadline - timeout / 2)
        for parts in self._classes.values():
            if parts.holder is not None:
                self._stand_by(parts.holder, parts.owners)
        await self._leave(deadline)
        for name, routes in list(self._routes.items()):
            if routes.owners.holders:  # for the casts of the handlers that have just finished
                # A stand-in also takes the casts of the other actors, which keep coming until those have stopped.
                await routes.casts.drain(deadline, stands_in=routes.owners.stands_in)
            routes.sender.is_closing = True
            if name in self._classes and (holder := self._classes[name].holder) is not None:
                await holder.cancel_late()

    async def aclose(self) -> None:
        """Deliver the last casts of the node's other actors, and save the actors by key that those have started."""
        self._is_closed = True
        plan = self._node.close_plan
        await self._give_up_keys(max(plan.deadline - now(), LAST_SAVES) if plan.drains else 0.0)
        for name, routes in self._routes.items():
            await routes.casts.aclose()
            if (parts := self._classes.get(name)) is not None and parts.holder is not None:
                await parts.holder.aclose()


def _redefines(cls: type, former: type) -> bool:
    """Return whether ``cls`` has the module and name of ``former``, and is what that name refers to now."""
    return home_of(cls) == home_of(former) and defined_as(cls.__module__, cls.__qualname__) is cls


def _schema_of(cls: type[GenServer], options: ActorOptions) -> tuple[Schema, bytes]:
    """Return the schema of a class and its packed defaults, and log the warnings about them."""
    _check_class(cls, options.factory or cls)
    schema = Schema(cls, options.factory or cls, NOT_STATE)
    if options.save == "never":
        return schema, b""
    defaults = schema.pack_defaults()
    for warning in schema.take_warnings():
        logger.warning("%s", one_line(warning))
    return schema, defaults


def _check_class(cls: type[GenServer], factory: Callable[[], Any]) -> None:
    try:
        signature_of(factory).bind()
    except TypeError as error:
        text = f"{cls.__name__} cannot be created without arguments ({error})"
        remedy = f"pass factory=lambda: {cls.__name__}(...); the key is self.key in `init`"
        raise ConfigError(f"{text}: {remedy}") from error
    if inspect.isroutine(key := getattr(cls, "key", None)) or isinstance(key, property):
        raise ConfigError(f"{cls.__name__}.key is set to the key of each actor: give the method another name")
    if inspect.iscoroutinefunction(getattr(cls, "migrate", None)):
        raise ConfigError(f"{cls.__name__}.migrate must be a plain `def`")
