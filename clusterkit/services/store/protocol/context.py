"""The state that all parts of `StoreMachine` share: the replicas, the view, the time, and the ways to send and save. Pure."""

from collections.abc import Callable
from math import inf
from typing import Any

from clusterkit.services.store.protocol.catalog import catalog_copies
from clusterkit.services.store.protocol.entries import LogPosition, ReplicaSets, StoreEntry, from_fields
from clusterkit.services.store.protocol.events import Effect, Header, Save, SendRequest
from clusterkit.services.store.protocol.messages import Request
from clusterkit.services.store.protocol.placement import CATALOG, View, copies_of
from clusterkit.services.store.protocol.replica import Replica

OnReply = Callable[[Any], object]
_STATUS = 2_048  # bytes of a status with long names and a full clock
_MIN_STATUSES = 16  # for the lowest `Config.message_limit`


class Context:
    """The state of one member. ``limit`` is the number of bytes of changes that one message may have."""

    def __init__(self, me: str, replicas: dict[int, Replica], view: View, limit: int, *, is_durable: bool) -> None:
        self.me = me
        self.replicas = replicas
        self.view = view
        self.limit = limit
        self.entry_limit = limit
        """The bytes that a value may have together with its siblings. It is higher if messages can be sent in pieces."""
        self.is_durable = is_durable

        # The current step: its time, and what it has produced so far.
        self.now = 0.0
        self.next_deadline = inf
        self.effects: list[Effect] = []
        self.to_review: dict[int, None] = {}
        """The partitions whose role or configuration is to be reviewed at the end of this step."""
        self.has_catalog_changed = False

        # The requests in flight, by their numbers.
        self._requests: dict[int, OnReply] = {}
        self._last_request = 0

        # The changes for the next save, and the callbacks that wait for the disk.
        self._unsaved: dict[int, None] = {}
        self._unsaved_entries: dict[tuple[int, str], StoreEntry | None] = {}
        self._saved_at: dict[int, LogPosition] = {part: replica.last for part, replica in replicas.items()}
        self._after_next_save: list[Callable[[], object]] = []
        self._after_this_save: list[Callable[[], object]] | None = None  # None while no save is running

    @property
    def max_statuses(self) -> int:
        """How many partitions one request may ask about, so that their statuses fit into the reply."""
        return max(_MIN_STATUSES, self.limit // _STATUS)

    def replica(self, part: int) -> Replica:
        """Return this member's replica of ``part``. An empty replica is created if there is none."""
        if (replica := self.replicas.get(part)) is None:
            replica = self.replicas[part] = Replica()
        return replica

    def copies(self, part: int) -> int:
        """Return how many voters a partition should have."""
        return self.view.raised(self.least_copies(part))

    def least_copies(self, part: int) -> int:
        """Return the number of voters before `Config.copies` raises it.

        Members may disagree about `Config.copies`, so safety may rely only on this number, and never on `copies`.
        """
        return catalog_copies(self.replicas.get(CATALOG)) if part == CATALOG else copies_of(part)

    def wanted(self, part: int, sets: ReplicaSets) -> tuple[str, ...]:
        """Return the replica set that the view proposes for a partition."""
        return self.view.wanted(part, self.copies(part), sets)

    def replaces_overdue(self, part: int, sets: ReplicaSets) -> bool:
        """Return whether the view proposes to replace a voter that is overdue."""
        return any(voter not in self.wanted(part, sets) for voter in filter(self.view.is_overdue, sets[0]))

    def wake_at(self, at: float) -> None:
        """Ask for a `Tick` at that time or earlier. Every `Tick` clears these requests."""
        if at < self.next_deadline:  # noqa: PLR1730 - `min` is four times as slow
            self.next_deadline = at

    # -- messages

    def send(self, to: str, request: Request, on_reply: OnReply | None = None) -> None:
        """Send a request. ``on_reply`` gets the reply, or None if the request fails."""
        self._last_request += 1
        if on_reply is not None:
            self._requests[self._last_request] = on_reply
        self.effects.append(SendRequest(self._last_request, to, request))

    def replied(self, number: int, reply: Any) -> None:
        """Pass a reply to the ``on_reply`` of the request with this number."""
        if (on_reply := self._requests.pop(number, None)) is not None:
            on_reply(reply)

    # -- the disk

    def changed(self, part: int, key: str = "") -> None:
        """Note that the header of the replica of ``part`` must be saved, and its entry for ``key``, if given."""
        if part == CATALOG:
            self.has_catalog_changed = True
        if self.is_durable:
            self._unsaved[part] = None
            if key:
                self._unsaved_entries[part, key] = self.replicas[part].entries.get(key)

    def after_save(self, callback: Callable[[], object]) -> None:
        """Call a function when all changes so far are on disk, which may be now."""
        if self._unsaved:
            self._after_next_save.append(callback)
        elif self._after_this_save is not None:
            self._after_this_save.append(callback)
        else:
            callback()

    def begin_save(self) -> None:
        """Save all changes in one transaction, unless another transaction is running."""
        if self._unsaved and self._after_this_save is None:
            self.effects.append(Save(self._unsaved_entries, {part: self._header(part) for part in self._unsaved}))
            self._unsaved, self._unsaved_entries = {}, {}
            self._after_this_save, self._after_next_save = self._after_next_save, []

    def saved(self) -> None:
        """Call the functions that waited for the save that has just ended."""
        callbacks, self._after_this_save = self._after_this_save, None
        for callback in callbacks or ():
            callback()

    def _header(self, part: int) -> Header:
        replica = self.replicas[part]
        before = self._saved_at.get(part) or replica.oldest
        if (changes := replica.since(before)) is None:
            before, changes = replica.oldest, list(replica.log)
        self._saved_at[part] = replica.last
        return from_fields(Header, (replica.promised, replica.status, before, tuple(changes)))
