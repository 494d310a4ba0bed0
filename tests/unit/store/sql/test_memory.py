"""Since when a database has certainly forgotten no write."""

from math import inf

from clusterkit.services.store.sql.memory import WriteMemory


def memory_of(*stamps):
    memory = WriteMemory()
    for time, stamp in enumerate(stamps):
        memory.note(stamp, time)
    return memory


def test_the_first_sight_of_a_remembered_stamp_counts():
    memory = memory_of(10_000, 20_000, 20_001, 30_000)
    assert [memory.forgotten_at(first) for first in (1, 2, 20_000, 20_001, 30_001)] == [-inf, 0, 1, 3, inf]


def test_the_change_log_counts_only_if_its_first_write_is_remembered():
    assert [memory_of(30_000).forgotten_at(20_000, (stamp, -5)) for stamp in (19_000, 20_000)] == [0, -5]


def test_stamps_from_before_a_restore_do_not_count():
    assert memory_of(10_000, 50_000, 20_000, 40_000).forgotten_at(30_000) == 3
