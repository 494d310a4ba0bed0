"""What a member tells of all partitions that it leads: a page of their keys, their changes, the state of their copies.

A page is confirmed by a majority as a read is, and changes are told when a majority has them. The caller of `changes` waits for
the next ones: so it gets them at once, and never more than it can take.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.handlers import call
from clusterkit.errors import ClusterError, NodeDown
from clusterkit.kernel.mailbox import Mailbox
from clusterkit.runtime import Tasks, now, until
from clusterkit.store.client.news import NewsBuilder, pack_news
from clusterkit.store.client.pages import KeyUpdate, page_of
from clusterkit.store.protocol.fencing import count_keys
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.leadership import Leadership
from clusterkit.store.replication.led import Led
from clusterkit.store.replication.placement import MAX_COPIES, copies_of
from clusterkit.store.replication.replicas import Replicas

logger = logging.getLogger("clusterkit.store")
VIEWS = "clusterkit.store.views"
_TICK = 0.25  # seconds after which a reader learns how far it is, also if no key of its prefix has changed
_SETTLE = 5.0  # seconds for a majority to confirm a new leader
_CONFIRM = 1.0  # seconds for a majority to confirm the leaders in a report


class Poll:
    """One caller that waits for changes."""

    def __init__(self, copies: int, answer: NewsBuilder) -> None:
        self.copies = copies
        self.answer = answer
        self.is_due = asyncio.Event()
        self._touched: dict[Led, None] = {}

    def touch(self, led: Led) -> None:
        """Look at a partition, which may have changes."""
        self._touched[led] = None
        self.is_due.set()

    def look(self, now: float) -> bool:
        """Look for changes, and return whether there are some that the caller waits for."""
        touched, self._touched = self._touched, {}
        self.is_due.clear()
        for led in touched:
            self.answer.add(led.part, led.replica, led.term, led.settled, now)
        return self.answer.is_urgent


class Views(GenServer):
    """Answers for its node."""

    mailbox = Mailbox(65_536)

    def __init__(self, replicas: Replicas, leadership: Leadership, room: int) -> None:
        self._replicas = replicas
        self._leadership = leadership
        self._room = room  # for the values in one answer
        self._polls: dict[Poll, None] = {}
        self._confirming: dict[Led, asyncio.Task[None]] = {}
        self._tasks = Tasks(f"store/{replicas.me}")
        self._is_closed = False
        leadership.on_settled = self._settled

    def _led(self, copies: int) -> Iterator[Led]:
        return (led for led in self._leadership.led.values() if copies_of(led.part) == copies)

    def _known(self, copies: int) -> list[int]:
        held = self._replicas.copies.items()
        return [part for part, replica in held if copies_of(part) == copies and replica.status.knows]

    async def _confirm(self, leds: list[Led], seconds: float) -> list[Led]:
        """Return the partitions that this member still leads, as a majority confirms."""
        failed = await self._leadership.settle(leds, now() + seconds) if leds else {}
        return [led for led in leds if led.part not in failed]

    # -- pages

    @call(concurrent=True, cancellable=True)
    async def page(self, seconds: float, copies: int, prefix: str, after: str | None, *parts: int) -> list[Any]:
        """Return a `MemberPage` of some partitions, all if none are given; without keys if ``after`` is None."""
        leds = [led for led in self._led(copies) if not parts or led.part in parts]
        stamps = {led: led.replica.last.stamp for led in leds}
        updates: list[KeyUpdate] = []
        last = ""
        if after is not None:
            updates, last = page_of(
                {led.part: led.replica for led in leds}, prefix, after, self._leadership.now(), self._room
            )
        known = self._known(copies)
        led_still = await self._confirm(leds, seconds)
        read = [field for led in led_still for field in (led.part, *led.term, stamps[led])]
        if len(led_still) < len(leds):
            confirmed = {led.part for led in led_still}
            updates = [update for update in updates if update.part in confirmed]
        return [self._replicas.me, known, read, list(chain.from_iterable(updates)), last]

    # -- changes

    @call(concurrent=True, cancellable=True)
    async def changes(self, seconds: float, copies: int, prefixes: list[str], *stamps: int) -> list[Any]:
        """Return the changes of some keys after these stamps, as soon as there are some: see `StoreNews`.

        Each stamp comes after its partition.
        """
        poll = Poll(copies, NewsBuilder(tuple(prefixes), stamps, self._room))
        deadline = now() + seconds
        self._polls[poll] = None
        try:
            while not self._is_closed:
                for led in self._led(copies):  # also those that it leads since a moment
                    poll.touch(led)
                    self._confirm_new(led)
                await self._look(poll, min(deadline, now() + _TICK))
                if (news := poll.answer.news) or now() >= deadline:
                    return [field for each in news.values() for field in pack_news(each)]
        finally:
            del self._polls[poll]
        raise NodeDown(f"{self._replicas.me} is closing")

    async def _look(self, poll: Poll, deadline: float) -> None:
        """Wait until there are changes for the caller."""
        with suppress(TimeoutError):
            while not (poll.look(self._leadership.now()) or self._is_closed):
                await until(deadline, poll.is_due.wait())

    def _settled(self, led: Led) -> None:
        for poll in self._polls:
            if poll.copies == copies_of(led.part):
                poll.touch(led)

    def _confirm_new(self, led: Led) -> None:
        """Learn which changes of a partition a majority has, when this member has just begun to lead it."""
        if not led.settled and led not in self._confirming:
            self._confirming[led] = self._tasks.spawn(self._settle(led), f"confirm {led.part}")

    async def _settle(self, led: Led) -> None:
        try:
            await self._leadership.settle([led], now() + _SETTLE)
        except ClusterError as error:
            logger.debug("partition %d cannot be confirmed: %s", led.part, error)
        finally:
            del self._confirming[led]

    # -- copies

    @call(concurrent=True, cancellable=True)
    async def report(self, copies: int, prefix: str) -> list[Any]:
        """Return a `Report` of the partitions that stores with so many copies share; of all for 0."""
        numbers = [copies] if copies else range(1, MAX_COPIES + 1)
        leds = await self._confirm([led for each in numbers for led in self._led(each)], _CONFIRM)
        led_fields = [
            [led.part, _count(led.replica, prefix), [list(each) for each in led.replica.sets], list(led.followers)]
            for led in leds
        ]
        held = self._replicas.copies
        known = chain.from_iterable(map(self._known, numbers))
        held_fields = [field for part in known for field in (part, *held[part].term.ballot)]
        return [self._replicas.me, held_fields, led_fields]

    # -- the end

    def close(self) -> None:
        """Let no caller wait any more."""
        self._is_closed = True
        for poll in self._polls:
            poll.is_due.set()

    async def terminate(self, reason: object) -> None:  # noqa: ARG002 - one end is as the other
        """End what still runs."""
        await self._tasks.aclose()


def _count(replica: Replica, prefix: str) -> int:
    """Count the keys that begin with the name of a store, or all without one. O(log n)."""
    if not prefix:
        return count_keys(replica)
    first, after = replica.entries.bisect_left(prefix), replica.entries.bisect_left(f"{prefix[:-1]}\1")
    return int(after - first)
