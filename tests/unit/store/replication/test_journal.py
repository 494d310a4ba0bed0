"""The journal: when saves and disk failures are reported."""

import asyncio
import threading
from functools import partial
from unittest.mock import Mock

import pytest
import uvloop

from clusterkit.errors import StoreError
from clusterkit.runtime import Tasks, now
from clusterkit.services.store.protocol.events import Save
from clusterkit.services.store.replication.journal import Journal
from tests.support.nodes import eventually


class FakeDisk:
    """Remembers what is written, or fails."""

    replica = "a/d00000001"
    clock = 100.0

    def __init__(self, error=None):
        self.error = error
        self.calls = []

    def write(self, entries, headers, clock):
        if self.error is not None:
            raise self.error
        self.calls.append(len(entries))

    def pack(self, *arguments):
        return partial(self.write, *arguments)

    def close(self):
        self.calls.append("close")


def save_of(count):
    return Save({(768, f"key {number}"): None for number in range(count)}, {})


async def test_each_save_is_reported_after_it_is_written_and_closing_waits_for_the_last():
    disk, later = FakeDisk(), [save_of(5_000)]

    def saved(error):
        disk.calls.append(error)
        if later:
            journal.save(later.pop())

    journal = Journal(disk, Tasks("test"), saved)
    assert now() + journal.offset >= disk.clock  # the store's time continues where the disk left it
    journal.save(save_of(1))
    await journal.aclose()
    assert disk.calls == [1, None, 5_000, None, "close"]


@pytest.mark.parametrize("error", [StoreError("no space left", reason="full"), OverflowError("too large")])
async def test_any_failure_of_a_write_is_reported_as_a_store_error(error):
    disk, reported = FakeDisk(error), asyncio.get_running_loop().create_future()
    journal = Journal(disk, Tasks("test"), reported.set_result)
    journal.save(save_of(1))
    assert isinstance(await reported, StoreError)
    assert str(error) in str(reported.result())
    await journal.aclose()
    assert disk.calls == ["close"]


async def test_a_failure_to_pack_is_reported_after_the_step_that_began_the_save():
    disk, reported = FakeDisk(), []
    disk.pack = lambda *_: 1 / 0
    journal = Journal(disk, Tasks("test"), reported.append)
    journal.save(save_of(1))
    assert not reported
    await journal.aclose()
    assert [type(error) for error in reported] == [StoreError]
    assert journal.busy_for == 0


async def test_a_flush_is_not_reported_and_a_save_waits_for_it():
    disk = FakeDisk()
    journal = Journal(disk, Tasks("test"), disk.calls.append)
    journal.flush()
    journal.save(save_of(2))
    await journal.aclose()
    assert disk.calls == [0, 2, None, "close"]


async def test_flushes_during_a_save_share_one_transaction_after_it():
    disk = FakeDisk()
    journal = Journal(disk, Tasks("test"), disk.calls.append)
    journal.save(save_of(2))
    journal.flush()
    journal.flush()
    await journal.aclose()
    assert disk.calls == [2, None, 0, "close"]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_the_disk_is_blamed_only_while_it_writes_and_not_for_a_blocked_loop(new_loop, monkeypatch, caplog):
    monkeypatch.setattr("clusterkit.services.store.replication.journal._HANGING", 0.01)
    disk, may_end, has_ended = FakeDisk(), threading.Event(), threading.Event()
    disk.write = lambda *_: may_end.wait(60)

    async def block_the_loop():
        journal = Journal(disk, Tasks("test"), disk.calls.append)
        journal.save(save_of(1))
        journal._threads.start(has_ended.set)  # its only thread runs this after the write
        assert not has_ended.wait(0.05)
        during = journal.delay
        may_end.set()
        assert has_ended.wait(60)
        after = journal.delay
        await journal.aclose()
        return during, after

    with asyncio.Runner(loop_factory=new_loop) as runner:
        during, after = runner.run(block_the_loop())
    assert "check that disk" in during
    assert (after, caplog.messages, disk.calls) == ("", [], [None, "close"])


async def test_a_slow_write_is_logged_only_if_it_outlasts_a_second_look(monkeypatch, caplog):
    """Whatever has blocked the loop until the first look may also have kept the GIL from the thread."""
    monkeypatch.setattr("clusterkit.services.store.replication.journal._HANGING", 0.01)
    disk, may_end = FakeDisk(), threading.Event()
    disk.write = lambda *_: may_end.wait(60)
    journal = Journal(disk, Tasks("test"), disk.calls.append)
    journal.save(save_of(1))
    assert not may_end.wait(0.05)
    journal._watch()
    assert caplog.messages == []
    await eventually(lambda: "check that disk" in caplog.text)
    may_end.set()
    await journal.aclose()


async def test_a_look_at_a_write_that_has_just_begun_does_not_count_as_the_first(caplog):
    disk, may_end = FakeDisk(), threading.Event()
    disk.write = lambda *_: may_end.wait(60)
    journal = Journal(disk, Tasks("test"), disk.calls.append)
    journal._now, journal._watch_timer = Mock(return_value=now()), Mock(is_set=False)
    journal.save(save_of(1))
    warnings = []
    for seconds in 0.01, 10, 1:  # the loop is blocked before the second look
        journal._now.return_value += seconds
        _, look = journal._watch_timer.call_later.call_args.args
        look()
        warnings.append(len(caplog.messages))
    may_end.set()
    await journal.aclose()
    assert warnings == [0, 0, 1]


async def test_a_cancelled_close_releases_the_disk_only_after_the_running_write():
    disk, may_end = FakeDisk(), threading.Event()
    disk.write = lambda *_: disk.calls.append(may_end.wait(60))
    journal = Journal(disk, Tasks("test"), disk.calls.append)
    journal.save(save_of(1))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(journal.aclose(), 0.01)
    may_end.set()
    await eventually(lambda: len(disk.calls) == 2)
    assert disk.calls == [True, "close"]
