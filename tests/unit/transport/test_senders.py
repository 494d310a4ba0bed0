"""The queue of senders that wait for room in a full outbox."""

import asyncio
from collections.abc import Callable

import pytest

from clusterkit.core.transport.senders import Room, Senders
from clusterkit.core.wire.outgoing import Lane, Outgoing
from clusterkit.runtime import now

pytestmark = pytest.mark.simulation


class Outbox:
    """Takes ``room`` messages, and refuses those that are larger than ``most`` bytes."""

    def __init__(self, room: int, most: int = 10) -> None:
        self.room, self.most = room, most
        self.taken: list[bytes] = []

    def put(self, message: Outgoing) -> bool:
        if len(self.taken) >= self.room or len(message.body) > self.most:
            return False
        self.taken.append(message.body)
        return True


def standing(line: Senders[Outgoing], *bodies: bytes, patience: float = 60.0) -> list[asyncio.Task[Room]]:
    return [asyncio.create_task(line.wait(Outgoing(body, Lane.REQUEST), now() + patience)) for body in bodies]


async def results(tasks: list[asyncio.Task[Room]], after: float = 0.001) -> list[Room | None]:
    """Return each task's result, or None if it has none yet."""
    await asyncio.sleep(after)
    return [task.result() if task.done() and not task.cancelled() else None for task in tasks]


async def end(tasks: list[asyncio.Task[Room]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_first_come_first_served() -> None:
    line, outbox = Senders[Outgoing](), Outbox(2)
    tasks = standing(line, b"1", b"2", b"3")
    assert await results(tasks) == [None] * 3
    line.let_in(outbox.put)
    assert outbox.taken == [b"1", b"2"]
    assert await results(tasks) == [Room.TAKEN, Room.TAKEN, None]
    assert len(line) == 1
    outbox.room = 3
    line.let_in(outbox.put)
    assert await results(tasks) == [Room.TAKEN] * 3
    assert (outbox.taken, len(line)) == ([b"1", b"2", b"3"], 0)


async def test_no_sender_overtakes_a_message_that_does_not_fit_yet() -> None:
    line, outbox = Senders[Outgoing](), Outbox(9, most=1)
    tasks = standing(line, b"large", b"2")
    await asyncio.sleep(0)
    line.let_in(outbox.put)
    assert outbox.taken == []
    outbox.most = 5
    line.let_in(outbox.put)
    assert outbox.taken == [b"large", b"2"]
    assert await results(tasks) == [Room.TAKEN] * 2


async def test_sender_gets_full_at_its_deadline_and_the_queue_continues() -> None:
    line, outbox = Senders[Outgoing](), Outbox(9)
    tasks = standing(line, b"1", patience=1.0) + standing(line, b"2")
    assert await results(tasks, after=0.9) == [None, None]
    assert await results(tasks, after=0.2) == [Room.FULL, None]
    assert len(line) == 1
    line.let_in(outbox.put)
    assert outbox.taken == [b"2"]
    assert await results(tasks) == [Room.FULL, Room.TAKEN]


@pytest.mark.simulation(seeds=8)  # either comes first
async def test_result_matches_the_outbox_when_room_and_deadline_coincide() -> None:
    line, outbox = Senders[Outgoing](), Outbox(9)
    [task] = standing(line, b"1", patience=1.0)
    asyncio.get_running_loop().call_at(now() + 1.0, line.let_in, outbox.put)
    assert await results([task], after=2.0) == [Room.TAKEN if outbox.taken else Room.FULL]


async def test_admitted_sender_keeps_its_result_after_turn_away() -> None:
    line, outbox = Senders[Outgoing](), Outbox(9)
    tasks = standing(line, b"1", patience=1.0)
    await asyncio.sleep(0)
    line.let_in(outbox.put)
    line.turn_away()
    assert await results(tasks, after=2.0) == [Room.TAKEN]


async def test_cancelled_sender_leaves_the_queue() -> None:
    line, outbox = Senders[Outgoing](), Outbox(9)
    tasks = standing(line, b"1", b"2")
    await asyncio.sleep(0)
    tasks[0].cancel()
    line.let_in(outbox.put)
    assert outbox.taken == [b"2"]
    assert await results(tasks) == [None, Room.TAKEN]
    assert len(line) == 0


async def test_turn_away_releases_all_senders_with_changed() -> None:
    line, outbox = Senders[Outgoing](), Outbox(9)
    tasks = standing(line, b"1", b"2")
    await asyncio.sleep(0)
    line.turn_away()
    assert len(line) == 0
    line.let_in(outbox.put)
    assert outbox.taken == []
    assert await results(tasks) == [Room.CHANGED] * 2


@pytest.mark.parametrize("how", [lambda line: line.let_in(Outbox(9).put), lambda line: line.turn_away()])
async def test_finished_wait_leaves_no_timer(how: Callable[[Senders[Outgoing]], None]) -> None:
    line = Senders[Outgoing]()
    pending = len(asyncio.get_running_loop()._scheduled)  # type: ignore[attr-defined]
    tasks = standing(line, b"1")
    await asyncio.sleep(0)
    how(line)
    await asyncio.wait(tasks)
    timers = [each for each in asyncio.get_running_loop()._scheduled if not each.cancelled()]  # type: ignore[attr-defined]
    assert len(timers) == pending
