"""This node's metadata and readiness in its ring, and the services that follow the members.

The user and each service have their own keys. Metadata is kept when the node leaves, and published
again in the next ring. A follower is called with the name of each member that may have changed, and looks
the member up itself. This also happens when this node leaves the ring and all other members disappear.

Metadata is part of the member's ring entry, so it is spread, merged and repaired as addresses are,
without a protocol of its own. The limit of 4,096 bytes exists because a node that joins gets the metadata
of all members: a megabyte for 256 members.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from inspect import isawaitable
from typing import Any, Literal

from clusterkit.base.identity import NodeId
from clusterkit.base.text import quoted
from clusterkit.core.gossip.members import Member
from clusterkit.core.gossip.replication.packing import MAX_META, encode_meta
from clusterkit.core.values.payload import decode_without_messages, encode
from clusterkit.errors import ConfigError, UnsupportedPayload, UsageError
from clusterkit.runtime import Tasks, is_simulated, machine_time, now, until
from clusterkit.runtime.cancellation import Observed, is_cancelled

logger = logging.getLogger("clusterkit.ring")

_RESERVED = "clusterkit."
WITHDRAWN_KEY = "clusterkit.withdrawn"
"""The metadata key by which a member with services says that it is unready only because it is about to leave."""
Work = Callable[[float], Awaitable[object]]
Undo = Callable[[], None]
Remains = Callable[[], str]
Check = Callable[[], bool | Awaitable[bool]]


class OwnMetadata:
    """This node's metadata and readiness, which are passed to ``publish`` and ``publish_ready`` when they change."""

    def __init__(
        self, publish: Callable[[bytes], None], publish_ready: Callable[[bool], None] = lambda _: None
    ) -> None:
        self.meta: dict[str, Any] = {}  # replaced as a whole at each change; no value is None
        self.packed = b""  # `meta` as it is published, at most `MAX_META` bytes
        self.ready = True
        """Whether the program says that this node is ready for work."""
        self._withdrawn_for: set[Literal["leave", "setup"]] = set()
        self.end_setup: Callable[[], object] = lambda: None
        """Called after each `set_ready`. See `clusterkit.core.gossip.setup`."""
        self.has_services = False  # if so, a withdrawal is also announced under `WITHDRAWN_KEY`
        self._publish = publish
        self._publish_ready = publish_ready
        self._followers: dict[Callable[[str], object], None] = {}
        self._leaving: dict[Work, Undo | None] = {}  # what `before_leave` has registered
        self._essential: dict[Work, Remains] = {}  # the work that may use the later deadline of `hand_over`
        self.removed: Callable[[Member], object] = lambda _: None
        """Called with each member that this node's program has removed from the ring."""
        self.after_join: list[Callable[[NodeId], Awaitable[object]]] = []
        """Awaited before a join returns, with a member that has accepted this node. Each needs its own timeout."""

    @property
    def is_withdrawn(self) -> bool:
        """Whether this node gets no keys because it is about to leave, or is still being set up."""
        return bool(self._withdrawn_for)

    @property
    def is_leaving(self) -> bool:
        """Whether this node has withdrawn because it is about to leave or close."""
        return "leave" in self._withdrawn_for

    @property
    def is_shown_ready(self) -> bool:
        """Whether the members see this node as ready."""
        return self.ready and not self.is_withdrawn

    def set_ready(self, ready: bool) -> None:
        """Record and publish the program's readiness."""
        self.ready = ready
        self._show_readiness()
        self.end_setup()

    def set_withdrawn(self, is_withdrawn: bool, cause: Literal["leave", "setup"] = "leave") -> None:
        """Begin or end a withdrawal."""
        if is_withdrawn != (cause in self._withdrawn_for):
            self._withdrawn_for ^= {cause}
            self._show_readiness()

    def _show_readiness(self) -> None:
        """Publish whether this node is ready.

        Its services stay usable while the node is withdrawn, in case no other member offers them.
        """
        keeps_serving = self.is_withdrawn and self.ready and self.has_services
        with suppress(UsageError):  # the metadata is full, so the services go offline a little earlier
            self.put(WITHDRAWN_KEY, keeps_serving or None)
        self._publish_ready(self.is_shown_ready)

    def announce(self, key: str, value: Any) -> None:
        """Set one of the user's values; None removes it."""
        if not isinstance(key, str) or key.startswith(_RESERVED):
            raise ConfigError(
                f"invalid metadata key {quoted(key)}: it must be a str that does not begin with {_RESERVED!r}"
            )
        if len(key) > MAX_META and value is not None:
            raise UsageError(f"the key {quoted(key)} has {len(key)} characters; all metadata may have {MAX_META} bytes")
        self.put(key, value)

    def put(self, key: str, value: Any) -> None:
        """Set a value; None removes it. If it raises, nothing has changed."""
        self.put_all({key: value})

    def put_all(self, values: Mapping[str, Any]) -> None:
        """Set several values in one change of the ring."""
        key = next(iter(values))
        meta = {name: kept for name, kept in {**self.meta, **values}.items() if kept is not None}
        packed = encode_meta(meta) if meta else b""
        if packed and encode(decode_without_messages(packed)) != packed:
            raise UnsupportedPayload(
                f"{key!r} contains a message class or a numpy value, which other members may not know",
                path=f"meta[{key!r}]",
            )
        if len(packed) > MAX_META:
            raise UsageError(f"{key!r} makes the metadata {len(packed)} bytes long; the maximum is {MAX_META}")
        if packed != self.packed:
            self.meta, self.packed = meta, packed
            self._publish(packed)

    def follow(self, callback: Callable[[str], object]) -> Callable[[], None]:
        """Call ``callback`` with the name of each member that may have changed. Returns a function to unsubscribe."""
        self._followers[callback] = None
        return lambda: self._followers.pop(callback, None)

    def changed(self, name: str) -> None:
        """Call each follower with the name of a member. An error in one follower does not affect the others."""
        for callback in list(self._followers):
            try:
                callback(name)
            except Exception:
                logger.exception("a callback for changes of members failed")

    def before_leave(
        self, work: Work, *, remains: Remains | None = None, undo: Undo | None = None
    ) -> Callable[[], object]:
        """Register ``work``, so that ``work(deadline)`` is awaited before this node leaves a ring.

        Returns a function that unregisters ``work``.

        Work is *essential* if data is lost or unavailable without it. Such work gets a later deadline, and passes
        ``remains``, which describes the data that is still here although another member could take it, or returns "".
        ``undo`` is called if the node stays a member after all.
        """
        self._leaving[work] = undo
        if remains is not None:
            self._essential[work] = remains
        return lambda: self._leaving.pop(work, None)

    def remaining(self) -> list[str]:
        """Describe the essential data that `hand_over` could have moved with more time."""
        return list(filter(None, (self._essential[work]() for work in self._leaving if work in self._essential)))

    def undo_hand_over(self) -> None:
        """Tell the services that this node stays."""
        for undo in filter(None, list(self._leaving.values())):
            undo()

    async def hand_over(self, deadline: float, essential_deadline: float = 0.0) -> None:
        """Let all services hand over their data, concurrently, each until its deadline."""
        if not self._leaving:
            return
        tasks, latest = Tasks("hand over"), max(deadline, essential_deadline)
        running = [
            tasks.spawn(_run(work, latest if work in self._essential else deadline), "service")
            for work in self._leaving
        ]
        try:
            await asyncio.wait(running, timeout=max(0.0, latest - now()))
        finally:
            await tasks.aclose()


async def _run(work: Work, deadline: float) -> None:
    with suppress(TimeoutError):
        await until(deadline, work(deadline))


async def watch_health(check: Check, interval: float, callback: Callable[[bool], None], subject: str) -> None:
    """Call the user's ``check`` every ``interval`` seconds, and ``callback`` when its result changes.

    If the check raises, or takes longer than ``interval``, the result is False, and a warning names ``subject``.
    """
    before: bool | None = None
    time = now if is_simulated() else machine_time  # a loop may cache its time while it is blocked
    while True:
        began, limit = time(), asyncio.timeout(interval)
        try:
            async with limit:
                ready = await Observed(_ask(check))
            _check_duration(time() - began, interval)
        except Exception as error:  # any error in the user's code means "not ready"
            ready = False
            if before is not False:
                cause = f"it took longer than its interval of {interval:g} s" if limit.expired() else repr(error)
                logger.warning("the health check failed for %s: %s", subject, cause, exc_info=error)
        if ready != before:
            before = ready
            callback(ready)
        await asyncio.sleep(interval)


async def _ask(check: Check) -> bool:
    try:
        answer = check()
        return bool(await answer if isawaitable(answer) else answer)
    except asyncio.CancelledError as error:
        if is_cancelled(error):
            raise
        raise RuntimeError("it raised CancelledError, because something that it awaited was cancelled") from error


def _check_duration(seconds: float, interval: float) -> None:
    """Fail a check that was too slow. A timeout cannot do that while the event loop is blocked."""
    if seconds > interval:
        remedy = "if it blocks the event loop, run it with asyncio.to_thread"
        raise TimeoutError(f"it took {seconds:.2f} s, and its interval is {interval:g} s: {remedy}")
