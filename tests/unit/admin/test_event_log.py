"""A reader of the event log receives every event in order, or the number of events that it missed."""

import asyncio

import pytest

from clusterkit.node.admin.event_log import (
    MAX_EVENTS,
    MAX_KEPT,
    MAX_POLLS,
    MAX_POLLS_PER_CLIENT,
    UNKNOWN,
    ClientId,
    EventLog,
)

FIRST = 1_795_000_000_000_000
TIMEOUT = 30.0
READER: ClientId = ("cli-1", 7)


def numbered(count: int, *, limit: int = MAX_KEPT) -> EventLog:
    """Return a log with ``count`` events, numbered from 0."""
    log = EventLog(FIRST, limit)
    for n in range(count):
        log.add(n / 10, "Counted", n=n)
    return log


def read_all(log: EventLog, cursor: int) -> tuple[list[int], int]:
    """Read to the end of the log. Return the event numbers and the count of missed events."""
    read: list[int] = []
    missed = 0
    while True:
        page = log.read(cursor)
        missed += page["missed"]
        if not page["events"]:
            return read, missed
        read += [event["n"] for event in page["events"]]
        cursor = page["cursor"]


def test_a_reader_without_a_cursor_begins_now() -> None:
    log = numbered(3)
    assert log.read(None) == {"cursor": FIRST + 3, "missed": 0, "events": []}


def test_reader_gets_the_events_after_its_cursor() -> None:
    log = numbered(3)
    page = log.read(FIRST + 1)
    assert page == {
        "cursor": FIRST + 3,
        "missed": 0,
        "events": [
            {"cursor": FIRST + 2, "at": 0.1, "type": "Counted", "n": 1},
            {"cursor": FIRST + 3, "at": 0.2, "type": "Counted", "n": 2},
        ],
    }
    assert log.read(page["cursor"]) == {"cursor": FIRST + 3, "missed": 0, "events": []}


@pytest.mark.parametrize("count", [1, MAX_EVENTS - 1, MAX_EVENTS, MAX_EVENTS + 1, 5 * MAX_EVENTS, MAX_KEPT])
def test_pages_have_every_event_once_and_in_order(count: int) -> None:
    assert read_all(numbered(count), FIRST) == (list(range(count)), 0)
    assert len(numbered(count).read(FIRST)["events"]) == min(count, MAX_EVENTS)


def test_log_keeps_1000_events_and_reports_how_many_a_slow_reader_missed() -> None:
    log = numbered(MAX_KEPT + 234)
    assert len(log) == MAX_KEPT == 1_000
    assert read_all(log, FIRST) == (list(range(234, MAX_KEPT + 234)), 234)
    assert read_all(log, FIRST + 233) == (list(range(234, MAX_KEPT + 234)), 1)
    assert read_all(log, FIRST + 234) == (list(range(234, MAX_KEPT + 234)), 0)


def test_events_evicted_between_two_pages_are_reported_as_missed() -> None:
    log = numbered(10, limit=10)
    cursor = log.read(FIRST + 4)["cursor"]
    for n in range(10, 25):
        log.add(0.0, "Counted", n=n)
    page = log.read(cursor)
    assert (page["missed"], [event["n"] for event in page["events"]]) == (5, list(range(15, 25)))


@pytest.mark.parametrize("cursor", [0, -1, FIRST - 1, FIRST + 4, 1 << 63])
def test_cursor_of_another_run_gets_all_events_and_an_unknown_missed_count(cursor: int) -> None:
    log = numbered(3)
    page = log.read(cursor)
    assert (page["missed"], page["cursor"], len(page["events"])) == (UNKNOWN, FIRST + 3, 3)
    assert log.read(page["cursor"])["missed"] == 0


async def test_a_cursor_of_another_run_is_answered_at_once_when_this_run_has_nothing() -> None:
    async with asyncio.timeout(TIMEOUT):
        page = await EventLog(FIRST).poll(READER, 5, 1_000.0)
    assert page == {"cursor": FIRST, "missed": UNKNOWN, "events": []}


@pytest.mark.slow
def test_cursors_are_exact_in_json() -> None:
    assert numbered(1_000_000).read(None)["cursor"] < 1 << 53


# -- waiting


async def test_a_poll_is_answered_at_the_next_event() -> None:
    log = EventLog(FIRST)
    polls = [asyncio.create_task(log.poll((f"cli-{n}", 1), FIRST, 1_000.0)) for n in range(5)]
    await asyncio.sleep(0)
    assert log.waiting == 5
    log.add(1.0, "Counted", n=0)
    log.add(1.0, "Counted", n=1)
    async with asyncio.timeout(TIMEOUT):
        pages = await asyncio.gather(*polls)
    assert [[event["n"] for event in page["events"]] for page in pages] == [[0, 1]] * 5
    assert log.waiting == 0


async def test_poll_returns_an_empty_page_at_its_timeout() -> None:
    log = EventLog(FIRST)
    async with asyncio.timeout(TIMEOUT):
        assert await log.poll(READER, FIRST, 0.01) == {"cursor": FIRST, "missed": 0, "events": []}
        assert await log.poll(READER, FIRST, 0.0) == {"cursor": FIRST, "missed": 0, "events": []}
        assert await log.poll(READER, None, 1_000.0) == {"cursor": FIRST, "missed": 0, "events": []}
    assert log.waiting == 0


async def test_cancelled_poll_is_removed_from_the_waiters() -> None:
    log = EventLog(FIRST)
    poll = asyncio.create_task(log.poll(READER, FIRST, 1_000.0))
    await asyncio.sleep(0)
    assert log.waiting == 1
    poll.cancel()
    await asyncio.wait({poll}, timeout=TIMEOUT)
    assert log.waiting == 0
    log.add(1.0, "Counted", n=0)


async def test_oldest_polls_over_the_per_client_limit_are_answered_early() -> None:
    log = EventLog(FIRST)
    other = asyncio.create_task(log.poll(("cli-2", 1), FIRST, 1_000.0))
    await asyncio.sleep(0)
    polls = [asyncio.create_task(log.poll(READER, FIRST, 1_000.0)) for _ in range(2_000)]
    async with asyncio.timeout(TIMEOUT):
        early = await asyncio.gather(*polls[:-MAX_POLLS_PER_CLIENT])
    assert all(page == {"cursor": FIRST, "missed": 0, "events": []} for page in early)
    assert log.waiting == MAX_POLLS_PER_CLIENT + 1
    assert not other.done()
    log.add(1.0, "Counted", n=0)
    async with asyncio.timeout(TIMEOUT):
        late = await asyncio.gather(other, *polls[-MAX_POLLS_PER_CLIENT:])
    assert all(len(page["events"]) == 1 for page in late)


async def test_poll_of_the_busiest_client_is_answered_early_at_the_total_limit() -> None:
    log = EventLog(FIRST)
    clients = [(f"cli-{n}", 1) for n in range(MAX_POLLS // 2)]
    polls = [asyncio.create_task(log.poll(client, FIRST, 1_000.0)) for client in clients for _ in range(2)]
    single = asyncio.create_task(log.poll(READER, FIRST, 1_000.0))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert log.waiting == MAX_POLLS
    assert [poll.done() for poll in polls].count(True) == 1
    assert not single.done()
    log.add(1.0, "Counted", n=0)
    async with asyncio.timeout(TIMEOUT):
        await asyncio.gather(single, *polls)


async def test_a_reader_that_polls_again_and_again_misses_nothing() -> None:
    log = EventLog(FIRST)
    read: list[int] = []

    async def follow() -> None:
        cursor = FIRST
        while len(read) < 3_000:
            page = await log.poll(READER, cursor, 1_000.0)
            assert page["missed"] == 0
            read.extend(event["n"] for event in page["events"])
            cursor = page["cursor"]

    following = asyncio.create_task(follow())
    for n in range(3_000):
        log.add(0.0, "Counted", n=n)
        if n % 7 == 0:
            await asyncio.sleep(0)
    async with asyncio.timeout(TIMEOUT):
        await following
    assert read == list(range(3_000))
