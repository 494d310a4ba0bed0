"""`Actors`: the actors of one class by key, as callers see them."""

from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine
from functools import partial
from types import EllipsisType
from typing import Any, Concatenate, NoReturn, ParamSpec, Protocol, TypeVar

from clusterkit.base.checks import Duration, check_retry
from clusterkit.base.identity import NodeId
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import check_timeout, how_to_stream, why_not_exported
from clusterkit.core.actors.ref import send_with_retries
from clusterkit.core.actors.signals import AlarmInfo
from clusterkit.core.actors.streams.reader import ReplyStream
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.values.hints import written_annotations
from clusterkit.core.values.signatures import Signature
from clusterkit.errors import ArgumentError, StateUnreadable
from clusterkit.hooks import SENDING, Work, send_message
from clusterkit.services.keyed.alarms.setting import describe_alarms
from clusterkit.services.keyed.repeating import CallId, Idempotency, Repeater
from clusterkit.services.keyed.state.storage import SnapshotStore, shown_key
from clusterkit.services.store.limits import check_key

P = ParamSpec("P")
R = TypeVar("R")
Send = Callable[..., Coroutine[Any, Any, Any]]
_REPEAT_FOR = 30.0  # seconds; enough to declare a silent member down


class Owners(Protocol):
    """Knows where the actors of a class run."""

    def find(self, key: str) -> NodeId | None:
        """Return the owner of a key."""


class KeyProxy:
    """Represents the actor of one key. `proxy_class` derives a subclass that has the exported methods."""

    __slots__ = ("_clusterkit_view", "_key", "_retry", "_timeout")
    _clusterkit_unsendable = "send the key, and use node.actors(Class)[key] at the receiver"

    def __init__(self, key: str, timeout: float | None, retry: int, view: Idempotency | None = None) -> None:
        self._clusterkit_view = view
        self._key = key
        self._retry = retry
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"<proxy of {shown_key(type(self).__name__.removesuffix(' proxy'), self._key)}>"

    @staticmethod
    def _method(
        send: Send, repeat: Send, kind: str, owner: str, event: str, timeout: float, signature: Signature
    ) -> Send:
        def method(self: "KeyProxy", /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
            sends = partial(send_with_retries, self._retry, send) if self._retry else send
            seconds = self._timeout or timeout
            if self._clusterkit_view:
                sends, seconds = partial(repeat, self._clusterkit_view), self._timeout or max(timeout, _REPEAT_FOR)
            if SENDING and kind in SENDING:
                message = self._key, event, args, kwargs, seconds, signature
                return send_message(Work(kind, event, owner, self._key), sends, *message)
            return sends(self._key, event, args, kwargs, seconds, signature)

        return method

    @staticmethod
    def _streamer(kernel: Kernel, call: Send, cls: type[GenServer]) -> Callable[..., ReplyStream[Any]]:
        def stream(self: "KeyProxy", method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ReplyStream[Any]:
            handler = cls.__handlers__.get(getattr(method, "__name__", ""))
            if handler is None or handler.kind != "stream":
                raise ArgumentError(f"{method!r:.80} is not an async generator of {cls.__name__} with @call")
            send = partial(send_with_retries, self._retry, call) if self._retry else call
            work = Work("call", handler.attribute, cls.__name__, self._key)
            target = handler.attribute, self._timeout or handler.timeout, handler.signature
            return ReplyStream(kernel, partial(send, self._key), work, target, args, kwargs)

        return stream


class _NotExported:
    """A proxy's placeholder for an attribute that the actor does not export. Reading it raises `AttributeError`."""

    def __init__(self, why: str) -> None:
        self._why = why

    def __get__(self, proxy: object, owner: type) -> NoReturn:
        raise AttributeError(self._why)


def _not_idempotent(name: str, *_: Any, **__: Any) -> NoReturn:
    text = "it needs a @call that is neither concurrent nor cancellable; call this one without idempotent()"
    raise ArgumentError(f"idempotent() is not for {name}: {text}")


def proxy_class(cls: type[GenServer], name: str, call: Send, cast: Send, kill: Send, kernel: Kernel) -> type[KeyProxy]:
    """Create the proxy class for ``cls``. Real methods cost a fifth as much as ``__getattr__``."""
    streamer = KeyProxy._streamer(kernel, call, cls)  # noqa: SLF001
    repeater = Repeater(name, call, kernel)
    methods: dict[str, Any] = {"__slots__": (), "_clusterkit_stream": streamer, "_clusterkit_kill": staticmethod(kill)}
    methods["idempotent"] = _NotExported("idempotent() comes before the key, as in actors.idempotent()[key]")
    for attribute in (other for base in cls.__mro__ for other in [*vars(base), *written_annotations(base)]):
        if why := why_not_exported(cls, attribute):
            methods[attribute] = _NotExported(why)
    for event, handler in cls.__handlers__.items():
        if handler.kind == "stream":
            methods[handler.attribute] = _NotExported(how_to_stream(cls, event))
            continue
        send, kind = (cast, "cast") if handler.kind == "cast" else (call, "call")
        seconds = handler.timeout or kernel.config.call_timeout
        is_plain = kind == "call" and not (handler.concurrent or handler.cancellable)
        repeat: Send = repeater.call if is_plain else partial(_not_idempotent, f"{cls.__name__}.{event}")
        target = kind, cls.__name__, event, seconds, handler.signature
        methods[handler.attribute] = KeyProxy._method(send, repeat, *target)  # noqa: SLF001 - of this module
    return type(f"{name} proxy", (KeyProxy,), methods)


class Actors[A: GenServer]:
    """One actor of class ``A`` for each key in the whole ring: ``await node.actors(Cart)["ada"].add("pear")``.

    A call returns when its handler has finished and a majority of the key's replicas has the new state, unless the
    ``save`` option says otherwise. A cast returns when this node has queued it. If it fails later, this node reports a
    `DeadLetter`, and logs whether it may have been handled. Messages from one node to one key are handled in order and
    at most once.

    Calls raise the same errors as `Ref.call`, and also `NotSaved`, `NoQuorum`, `StateUnreadable`, `GivenUp` and
    `TooManyActors`. Messages to a moving key wait until their timeouts. This node keeps up to 100 casts for each key,
    and further casts wait for room. The key's rejecting or blocking mailbox accepts those even when it is full.
    A cast over 512 KiB waits like a call, and messages from other tasks may overtake it.

    These values would not survive a save, so the call raises `NotSaved` with the remedy, and saves nothing:

    - An unregistered subclass of ``list``, ``tuple``, ``set`` or ``dict``.
    - A ``defaultdict`` whose factory holds an object that differs from actor to actor, as ``lambda: len(self.ids)``
      does. A field's initial value keeps any other factory. Elsewhere, the factory must be a class, or give ``V()``
      under the annotation ``defaultdict[K, V]`` and hold only classes, functions, numbers and strings. It is then
      loaded as ``V``, even if it has read a global or a class's variable.
    - A value that could not be loaded again, as when the ``unpack`` of its registered type raises.

    While another handler or a task of the actor is unfinished, such a value may be temporary, and is saved with a
    warning. So are these, which are harmless in many programs:

    - One mutable object in two places is loaded as two.
    - An unregistered subclass of ``str`` or of a number is loaded as the built-in type.
    - A model's private attribute, and an attribute of a dataclass that is not a field, are dropped. The result of a
      ``cached_property`` is computed again.
    - A ``datetime`` keeps only its offset, unless its zone is a ``ZoneInfo`` or a ``timezone``.

    A new key is saved when it first starts, even for a call that only reads, so that it keeps what ``__init__`` has
    chosen at random or from the clock. That save is skipped if each field has its default from the class, or is None,
    zero, False or empty. So avoid ``random.choice([0, 1])``: after a 0, the key would choose again at its next start.

    If a dataclass or model inside the state has an unknown field or a value that does not fit, ``migrate`` receives the
    whole enclosing field as plain values, with a dict for each object. It can return objects, or edit the dicts, as in
    ``line["sku"] = line.pop("name")`` for each dict in ``old["lines"]``. For a field without an annotation, it must
    return objects. The fields of a named tuple may be reordered or renamed, but not both in one release. If one moves
    while another is added or removed, write a ``migrate`` that builds the new tuple from the saved list. A class in the
    state may move to another module if it keeps its name.

    An actor that moves accepts no further calls. If its handler waits for another actor that calls back to this key,
    even to a ``concurrent`` handler, the call times out, and the key's other messages wait until then or time out too.
    So pass the other actor the values that it needs, instead of letting it call back.

    Without a database, alarms are also entered in an index that is spread over the members. So while any keys lack
    their majority, setting an alarm can fail on every key, and an alarm whose changes cannot be saved runs again.
    """

    __iter__ = None  # every key has an actor, so Python's fallback would try 0, 1, 2, ...

    def __init__(
        self,
        proxy: Callable[..., Any],
        owners: Owners,
        store: SnapshotStore,
        timeout: float | None = None,
        retry: int = 0,
        view: Idempotency | None = None,
    ) -> None:
        self._view = view
        self._proxy = proxy
        self._owners = owners
        self._store = store
        self._timeout = timeout
        self._retry = retry

    def _redefine(self, proxy: Callable[..., Any]) -> None:
        self._proxy = proxy

    def __getitem__(self, key: str) -> A:
        """Return an object with the exported methods of a key's actor. Nothing is sent or started.

        A key is a string of 1 byte to 1 KiB. Anything else raises `ConfigError`.
        """
        actor: A = self._proxy(check_key(key), self._timeout, self._retry, self._view)
        return actor

    def stream(
        self, key: str, method: Callable[Concatenate[A, P], AsyncIterable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> ReplyStream[R]:
        """Read the items of a key's async generator, as `Ref.stream` does: ``carts.stream("ada", Cart.lines)``.

        The generator's changes are saved like a task's, and the stream ends normally only when they are saved as the
        ``save`` option says. If the key moves, the stream ends with `ServerDown`.

        To export and then delete, call ``delete_state`` after the last ``yield``. The generator and the save then have
        two seconds, because the key's next messages wait for them. After that the reader gets `ServerDown`, and the
        deletion is not undone.
        """
        if self._view:
            _not_idempotent("a stream")
        proxy = self._proxy(check_key(key), self._timeout, self._retry)
        items: ReplyStream[R] = proxy._clusterkit_stream(method, args, kwargs)  # noqa: SLF001 - of this module
        return items

    def with_(self, *, timeout: Duration | EllipsisType = ..., retry: int | EllipsisType = ...) -> "Actors[A]":
        """Return the same actors with a different timeout (in seconds) or number of retries, as `Ref.with_` does.

        A message is retried only if no handler has run and the cause may be temporary, such as `MailboxFull` or
        `GivenUp`. The timeout covers all attempts together. Raises `ConfigError` for an invalid value.
        """
        retry = self._retry if isinstance(retry, EllipsisType) else check_retry(retry)
        seconds = self._timeout if isinstance(timeout, EllipsisType) else check_timeout(timeout)
        return Actors(self._proxy, self._owners, self._store, seconds, retry, self._view)

    def idempotent(
        self,
        id: CallId | None = None,  # noqa: A002
        *,
        keep: Duration = 86_400.0,
        compare: bool = True,
    ) -> "Actors[A]":
        """Return a view whose calls change the saved state once: ``carts.idempotent(order.id)["ada"].add(x)``.

        Such a call is repeated until it is answered, by default for 30 seconds or the handler's longer timeout, which
        `with_` changes. Other calls may be handled between its attempts. It waits for a write, even if it only reads
        or ``save`` is "after". A handler whose changes were lost runs again, with its other effects.

        ``id`` is text, a whole number, a UUID or a tuple of these. With None, only the attempts of one call count as
        repeats. For at least ``keep`` seconds, a call with the same ``id``, key and method gets the first call's
        result, or its exception if that call also changed the state and the error is not in ``crash_on``. It runs again
        if the method was renamed, or if an imported backup lacks the first call.

        A call can raise:

        - `IdReused` if its arguments differ from the first call's, unless ``compare`` is false. A keyword in place of a
          positional argument is a difference, and so is an argument's class that has moved. A field with its default
          does not count, unless a function other than the value's class makes that default.
        - `ResultLost` if it is a repeat, and the first result was too large to keep, or the changes of a half-finished
          handler were saved. Also if it has an id and no receipt, and its job first ran over ``keep`` seconds ago.
          After a wait of the job, such as ``run.sleep``, that time counts from the wait's end, in the task that has
          awaited it. If a wait has failed and is tried again, the later end counts.
        - `CallTimeout` if the handler outlasts the timeout. A repeat then waits for its result.
        - `ServerDown` after `kill`. The call does not repeat itself then.
        - `ArgumentError` for a cast, a stream, or a ``concurrent`` or ``cancellable`` handler.
        - `UsageError` with ``save="never"``, or if the call has no id and is made inside a handler that was itself
          called through such a view. A second call to the same key and method through one view with an id raises it
          too, unless a call of that view has failed since.

        Further limits:

        - Whether a failed call has changed the state is decided by comparing the state before and after it. So the
          changes of tasks and other handlers count too. If they exactly undo the call's own, a repeat may run again.
        - If a handler's ``gather`` fails before any change, the error waits for the other parts, whose changes count.
          After half of `Config.call_timeout`, the coroutines among them are cancelled, and reported as a `DeadLetter`.
        - Other work that outlives a failed call can change the state twice: a task that the handler has created, or a
          ``gather`` inside another task or a deferred reply. Use ``asyncio.TaskGroup`` there.
        - Lists and dicts in the arguments and the result have the usual limit on their elements, not the higher one of
          plain calls.
        - Without a database, a busy key's older receipts are spread over all members, so the failure of any member can
          delay its calls.

        Receipts outlast ``delete_state``. A deleted key answers a repeat without running ``init`` or ``terminate``.

        In a job, ``keep`` must also cover two kinds of wait before the call: a wait in another task, as inside
        ``asyncio.gather``, and a wait for children in a job that was retried by hand. If a deploy adds a wait before a
        call, that call can run again, unless it is in a step.
        """
        return self._with_view(Idempotency(id, keep, compare=compare))

    def _with_view(self, view: Idempotency) -> "Actors[A]":
        return Actors(self._proxy, self._owners, self._store, self._timeout, self._retry, view)

    def owner(self, key: str) -> NodeId | None:
        """Return the member on which a key's actor runs or would start, or None if no member holds the class."""
        return self._owners.find(key)

    async def kill(self, key: str) -> bool:
        """Cancel a key's actor without running ``terminate``. Return False, and do nothing, if it is not running.

        It works from any member or client, and also if the mailbox is full. Unfinished calls raise `ServerDown` with
        ``executed="maybe"``, and waiting messages go to a new actor with the saved state and alarms. A handler that
        ignores its cancellation, or runs in a thread, may continue, but can save nothing.

        The unsaved changes of the cancelled handlers are discarded. In a large or busy state with ``save="after"``,
        they cannot be told from answered changes, so both are saved, and a warning is logged.

        Raises a `CallError` without an answer.
        """
        proxy: Any = self[key]
        return bool(await proxy._clusterkit_kill(key, timeout=self._timeout))  # noqa: SLF001 - of this module

    def keys(self, prefix: str = "", *, after: str = "") -> AsyncIterator[str]:
        """Iterate in order over the keys that have a saved state or an alarm. No actor is started.

        Only keys that begin with ``prefix`` and come after ``after`` are listed. Raises `NoQuorum`.
        """
        return self._store.keys(prefix, after)

    async def alarms(self, key: str) -> dict[str, AlarmInfo]:
        """Return the saved alarms of a key by tag, earliest first. The actor is not started.

        Raises `NoQuorum` and `StateUnreadable`.
        """
        check_key(key)
        try:
            snapshot, _ = await self._store.read(key)
        except ValueError as error:
            raise StateUnreadable(f"the saved state of the key {key!r:.80} cannot be read: {error}") from error
        return describe_alarms(snapshot.alarms) if snapshot else {}
