"""Idle timers share their wake-ups, and nobody waits without a reason."""

import threading
from random import Random

import pytest

from clusterkit import runtime
from clusterkit.core.disk import writers
from clusterkit.core.disk.writers import WriterLock
from clusterkit.jobs.working import gil
from tests.support.nodes import eventually


@pytest.mark.parametrize(("interval", "beat"), [(0.25, 0.25), (0.3, 0.25), (0.5, 0.5), (2.0, 0.5), (7.3, 0.5)])
def test_a_sleep_on_the_beat_ends_on_one_and_is_never_late(interval, beat, monkeypatch):
    chance = Random(1)
    for time in [chance.uniform(0, 1e6) for _ in range(200)] + [8.0, 7.999, 8.001]:
        monkeypatch.setattr(runtime, "now", lambda time=time: time)
        delay = runtime.on_beat(interval)
        assert max(0.0, interval - beat) < delay <= interval + 0.005
        assert (time + delay) / beat == pytest.approx(round((time + delay) / beat), abs=1e-6)


async def test_a_sleep_that_is_shorter_than_any_beat_stays():
    assert runtime.on_beat(0.1) == 0.1


async def test_the_watcher_of_the_interpreter_lock_sleeps_until_the_next_job(monkeypatch):
    monkeypatch.setattr(gil, "_IDLE", 0.0)
    monkeypatch.setattr(gil, "_TICK", 0.001)
    watch = gil.GilWatch()
    try:
        await eventually(lambda: watch._is_awake._cond._waiters)
        asleep_at, may_end = watch._due, threading.Event()
        running = threading.Thread(target=watch.run, args=("a job", lambda: may_end.wait(30)))
        running.start()
        await eventually(lambda: watch._due > max(asleep_at, watch._used_at + 0.01))
        may_end.set()
        running.join()
        await eventually(lambda: watch._is_awake._cond._waiters)
    finally:
        watch.close()
    assert not watch._daemon._thread.is_alive()


async def test_a_writer_that_has_got_the_lock_no_longer_asks_others_to_give_way(tmp_path):
    holder, waiter = WriterLock(tmp_path / "a.db"), WriterLock(tmp_path / "a.db")

    def is_asked():
        return holder.path.read_bytes()[writers._FLAG_AT :] == writers._GIVE_WAY

    with holder.held():
        waiting = threading.Thread(target=waiter.acquire, args=(30,))
        waiting.start()
        await eventually(is_asked)
    waiting.join()
    assert not is_asked()
    holder.close()
    waiter.close()
