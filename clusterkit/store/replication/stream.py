"""Sends the changes of all partitions that this member leads to one follower, in order and one message at a time.

A message costs as much as dozens of changes. So under load a follower *rests* for a moment if quicker ones are a majority
without it, and then gets all changes of that time at once. If a quicker one fails, answers are that moment late, once.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from clusterkit.core.backoff import Backoff
from clusterkit.errors import ClusterError
from clusterkit.runtime import rng
from clusterkit.store.protocol.entries import LogPosition, ReplicaSets, size_of
from clusterkit.store.protocol.quorum import name_of
from clusterkit.store.protocol.records import join_rows, record_of, unpack_status
from clusterkit.store.replication.copying import pack_position
from clusterkit.store.replication.led import Led
from clusterkit.wire.messages import pack

_FIRST_RETRY, _LAST_RETRY = 0.02, 1.0  # seconds
_REST = 0.02  # seconds
_BUSY = 8  # changes and questions in one message, from which a follower may rest
_MAX_PARTS = 64  # that are adopted in one message
_MAX_UNSENT = 16 << 20  # bytes of changes that wait for a follower; then its copies are compared instead


class Owner(Protocol):
    """The leadership that the streams belong to."""

    me: str
    led: dict[int, Led]
    limit: int

    def now(self) -> float:
        """Return the time by which values expire."""

    def is_reachable(self, name: str) -> bool:
        """Return whether a message to a member would arrive now."""

    def follows(self, led: Led, holder: str, *, is_equal: bool) -> None:
        """Count a follower from now on, or no longer."""

    def outvoted(self, led: Led, number: int, leader: str) -> None:
        """Stop leading a partition: its copies follow a later leader."""

    def met(self, led: Led, sets: ReplicaSets) -> None:
        """Stop leading a partition, and take in another branch of it, which these sets hold."""

    def acknowledged(self) -> None:
        """Look whether a majority has what waits."""

    def can_spare(self, holder: str) -> bool:
        """Return whether followers that are as far as this one, and do not rest, are a majority of each partition."""


class FollowerStream:
    """The messages to one follower. ``ask`` calls a method of its `Replicas`."""

    def __init__(
        self, owner: Owner, holder: str, ask: Callable[..., Awaitable[Any]], spawn: Callable[..., "asyncio.Task[None]"]
    ) -> None:
        self.holder = holder
        self.ticket = 0
        """The number of the last round whose changes are in this stream."""
        self.acked = 0
        """The number of the last round that the follower has."""
        self.is_resting = False
        self._owner = owner
        self._ask = ask
        self._spawn = spawn
        self._records: list[tuple[int, bytes]] = []  # partitions, each with a packed change
        self._size = 0  # bytes of them
        self._unsent: dict[int, None] = {}  # the partitions that have some
        self._asked: dict[Led, None] = {}
        self._behind: dict[Led, LogPosition | None] = {}  # with what is known of the follower's copies
        self._copying: dict[Led, asyncio.Task[None]] = {}
        self._task: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._backoff = Backoff(_FIRST_RETRY, _LAST_RETRY, rng(f"store:{owner.me}:{holder}"))

    def put(self, part: int, packed: bytes) -> None:
        """Add a change of a partition, as a packed record. `wake` sends it."""
        self._records.append((part, packed))
        self._unsent[part] = None
        self._size += len(packed)
        if self._size > _MAX_UNSENT:
            self._lose_track()

    def confirm(self, led: Led) -> None:
        """Ask whether the follower still follows in a partition, unless a change that is still to be sent asks."""
        if led.part not in self._unsent:
            self._asked[led] = None

    def bring_up(self, led: Led, last: LogPosition | None = None) -> None:
        """Make the follower's copy equal, and then let it follow. ``tip`` is its last change, if that is known."""
        if led not in self._behind and led not in self._copying and self.holder not in led.followers:
            self._behind[led] = last
            self.wake()

    def forget(self, led: Led) -> None:
        """Send nothing more of a partition that this member leads no longer."""
        self._behind.pop(led, None)
        self._asked.pop(led, None)
        if (task := self._copying.pop(led, None)) is not None:
            task.cancel()

    def close(self) -> None:
        """Send nothing any more: the holder is gone."""
        for task in (self._task, *self._copying.values()):
            if task is not None:
                task.cancel()

    def wake(self) -> None:
        """Send what waits, unless it is being sent."""
        if self._records or self._asked or self._behind:
            self._woken.set()
            if self._task is None:
                self._task = self._spawn(self._send_all(), f"to {self.holder}")

    async def _send_all(self) -> None:
        try:
            while True:
                while not (self._records or self._asked or self._behind):
                    self._woken.clear()
                    await self._woken.wait()
                if not self._owner.is_reachable(name_of(self.holder)):
                    self._lose_track()
                    return  # the owner wakes this stream when the member is back
                try:
                    if self._records or self._asked:
                        await self._send()
                    else:
                        await self._bring_up_some()
                    self._backoff.reset()
                except ClusterError:
                    self._lose_track()
                    await asyncio.sleep(self._backoff.next())
                except BaseException:
                    self._lose_track()  # else a follower would count that lacks a change
                    raise
        finally:
            self._task = None

    async def _send(self) -> None:
        records, ticket, asked = self._records, self.ticket, self._asked
        if self._size <= self._owner.limit:
            self._records, self._size, self._unsent = [], 0, {}
        else:
            size = 0
            for count, (_, packed) in enumerate(records):
                size += len(packed)
                if size > self._owner.limit and count:
                    self._records, records, ticket = records[count:], records[:count], self.acked
                    break
            else:
                self._records = []
            self._size = sum(len(packed) for _, packed in self._records)
            self._unsent = dict.fromkeys(part for part, _ in self._records)
        self._asked = {}
        questions = [field for led in asked for field in (led.part, led.term.number)]
        message = join_rows([pack(questions), *[packed for _, packed in records]])
        refused = await self._ask("append", message)
        for part in refused:
            if (led := self._owner.led.get(part)) is not None:
                self._owner.follows(led, self.holder, is_equal=False)
                self.bring_up(led)
        self.acked = max(self.acked, ticket)
        self._owner.acknowledged()
        if len(records) + len(asked) >= _BUSY and len(message) + self._size < self._owner.limit // 2:
            await self._rest()

    async def _rest(self) -> None:
        if self._behind or not self._owner.can_spare(self.holder):
            return
        self.is_resting = True
        try:
            await asyncio.sleep(_REST)
        finally:
            self.is_resting = False

    def _lose_track(self) -> None:
        """It is unknown what the follower has: compare all its copies again."""
        self._records, self._size, self._asked, self._unsent = [], 0, {}, {}
        for led in self._owner.led.values():
            if self.holder in led.followers:
                self._owner.follows(led, self.holder, is_equal=False)
                self._behind[led] = None
        self._behind = dict.fromkeys(self._behind)

    # -- followers that are behind

    async def _bring_up_some(self) -> None:
        """Compare some copies, send the changes that they miss, and let those that are equal then follow."""
        some = dict(list(self._behind.items())[:_MAX_PARTS])
        unknown = [led for led, last in some.items() if last is None]
        if unknown:
            some.update(await self._compare(unknown))
        size, sent = 0, dict[int, tuple[Led, LogPosition]]()
        parts: list[Any] = []
        for led, last in some.items():
            if led not in self._behind or last is None:
                continue
            changes = led.replica.since(last)
            size += sum(map(size_of, changes or ()))
            if size > self._owner.limit and parts:
                break  # the rest comes in the next message
            if changes is None or (size > self._owner.limit and len(changes) > 1):
                del self._behind[led]
                self._copying[led] = self._spawn(self._replica(led), f"copy {led.part} to {self.holder}")
                continue
            before, records = last.stamp, []
            for change in changes:
                records += record_of(led.part, before, change, led.term, self._owner.now())
                before = change.stamp
            parts.append([led.part, led.term.number, led.term.branch, pack_position(last), records])
            sent[led.part] = led, led.replica.last
        if parts:
            ticket = self.acked if self._records or self._asked else self.ticket
            refused = await self._ask("adopt", parts)
            for part, (led, last) in sent.items():
                self._adopted(led, last, is_equal=part not in refused)
            self.acked = max(self.acked, ticket)
            self._owner.acknowledged()

    async def _compare(self, leds: list[Led]) -> dict[Led, LogPosition | None]:
        questions = [field for led in leds for field in (led.part, led.term.number)]
        answers = await self._ask("prepare", questions, insist=True)
        found: dict[Led, LogPosition | None] = {}
        for led, answer in zip(leds, answers, strict=True):
            if len(answer) == 2:
                self._owner.outvoted(led, *answer)
                continue
            status = unpack_status(answer)
            if status.last.stamp > led.replica.status.history.get(status.last.term.branch) and (
                status.last.term.branch != led.term.branch
            ):
                self._owner.met(led, status.sets)
            else:
                found[led] = status.last
        return found

    def _adopted(self, led: Led, last: LogPosition, *, is_equal: bool) -> None:
        """Send the changes that were made while the follower adopted the earlier ones."""
        if led not in self._behind:
            return  # this member does not lead it any more
        changes = led.replica.since(last) if is_equal else None
        if changes is None:
            self._behind[led] = None
            return
        del self._behind[led]
        before = last.stamp
        for change in changes:
            self.put(led.part, pack(record_of(led.part, before, change, led.term, self._owner.now())))
            before = change.stamp
        self._owner.follows(led, self.holder, is_equal=True)
        self.confirm(led)  # operations may wait for this follower that began in the meantime

    async def _replica(self, led: Led) -> None:
        """Let the follower read the whole copy, and compare again."""
        try:
            await self._ask("copy_from", led.part, self._owner.me)
        except ClusterError:
            await asyncio.sleep(self._backoff.next())
        finally:
            if self._copying.pop(led, None) is not None:
                self.bring_up(led)
