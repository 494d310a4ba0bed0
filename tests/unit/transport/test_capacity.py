"""Which connection is dropped when a port reaches its connection limit or its memory budget."""

import logging
import resource

import pytest

from clusterkit.core.transport import capacity
from clusterkit.core.transport.capacity import ByteBudget, Occupancy, Throttle, connection_limit, raise_file_limit


@pytest.mark.parametrize(("files", "limit"), [(1, 1), (256, 64), (10_000, 100), (resource.RLIM_INFINITY, 100)])
def test_a_port_takes_only_its_share_of_the_files(monkeypatch: pytest.MonkeyPatch, files: int, limit: int) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (files, files))
        assert connection_limit(100, 1 / 4) == limit


@pytest.mark.parametrize(
    ("soft", "hard", "raised"), [(1_024, 4_096, 4_096), (256, resource.RLIM_INFINITY, 32_768), (50_000, 60_000, None)]
)
def test_the_file_limit_is_raised_and_never_lowered(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, raised: int | None
) -> None:
    changes = []
    with monkeypatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (soft, hard))
        patch.setattr(resource, "setrlimit", lambda _, limits: changes.append(limits))
        raise_file_limit()
    assert changes == ([(raised, hard)] if raised else [])


def test_silent_clients_displace_only_a_few_established_clients() -> None:
    port = Occupancy(8)
    for number in range(8):
        assert port.admit(number) is None
        port.idle(number)
    port.idle(0)
    port.busy(1)
    assert [port.admit(number) for number in range(10, 16)] == [2, 3, 4, 10, 11, 12]
    assert len(port) == 8


def test_a_port_full_of_busy_clients_refuses_the_next() -> None:
    port = Occupancy(1)
    port.admit("ada")
    port.busy("ada")
    assert port.admit("bob") == "bob"
    port.idle("bob")
    port.busy("bob")
    port.discard("ada")
    assert len(port) == 0


def test_the_connection_that_stalls_longest_loses_its_memory() -> None:
    held = {"drained": 4, "moving": 2, "stalled": 3, "new": 6}
    budget = ByteBudget(10, held.__getitem__)
    assert [budget.update(name) for name in ("drained", "moving", "stalled", "moving")] == [[]] * 4
    held["drained"] = 0
    assert (budget.update("new"), budget.total) == (["stalled"], 8)


def test_a_warning_is_repeated_after_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    throttle = Throttle()

    def passes(time: float, text: str, level: int = logging.WARNING) -> bool:
        monkeypatch.setattr(capacity, "machine_time", lambda: time)
        return throttle.filter(logging.makeLogRecord({"msg": text, "levelno": level}))

    assert [passes(0, "a"), passes(59, "a"), passes(59, "b"), passes(60, "a")] == [True, False, True, True]
    assert passes(61, "a", logging.ERROR)
