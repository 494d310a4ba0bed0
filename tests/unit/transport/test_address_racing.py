"""The first of several addresses to answer is used, and the other attempts are cleaned up."""

import asyncio

import pytest

from clusterkit.core.transport.racing import HEAD_START, connect_first, interleaved
from clusterkit.runtime import now

pytestmark = pytest.mark.simulation

FOR_EVER = 1e6


class Connection:
    """Its address, and whether it was dropped."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.aborted = False

    def abort(self) -> None:
        self.aborted = True


class Addresses:
    """The scripted result of dialling each address: its duration, and its error if it fails."""

    def __init__(self, **takes: float | tuple[float, Exception]) -> None:
        self.takes = takes
        self.dialled: list[tuple[str, float]] = []
        self.made: list[Connection] = []
        self.cancelled: list[str] = []

    async def connect(self, address: str, port: int) -> Connection:
        self.dialled.append((address, now()))
        takes = self.takes[address]
        seconds, error = takes if isinstance(takes, tuple) else (takes, None)
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.cancelled.append(address)
            raise
        if error is not None:
            raise error
        self.made.append(Connection(address))
        return self.made[-1]

    async def first(self) -> tuple[str, list[str]]:
        connection, left = await connect_first([(address, 1) for address in self.takes], self.connect)
        assert [each.address for each in self.made if not each.aborted] == [connection.address]
        return connection.address, [address for address, _ in left]


async def test_silent_address_delays_the_next_only_by_the_head_start() -> None:
    addresses, began = Addresses(hole=FOR_EVER, b=0.01, c=0.01), now()
    assert await addresses.first() == ("b", ["hole", "c"])
    assert now() - began == pytest.approx(HEAD_START + 0.01)
    assert addresses.cancelled == ["hole"]


async def test_after_a_refusal_the_next_is_dialled_at_once() -> None:
    addresses, began = Addresses(a=(0.01, ConnectionRefusedError()), b=0.01), now()
    assert await addresses.first() == ("b", [])
    assert now() - began == pytest.approx(0.02)


async def test_a_slow_address_wins_when_the_next_is_slower() -> None:
    addresses = Addresses(a=HEAD_START + 0.1, b=HEAD_START)
    assert await addresses.first() == ("a", ["b"])


async def test_only_one_of_two_simultaneous_connections_is_kept() -> None:
    addresses = Addresses(a=1.0, b=1.0 - HEAD_START)
    await addresses.first()
    assert len(addresses.made) == 2


async def test_when_all_fail_the_last_error_is_raised() -> None:
    addresses = Addresses(a=(1.0, ConnectionRefusedError("a")), b=(0.1, TimeoutError("b")))
    with pytest.raises(ConnectionRefusedError, match="a"):
        await addresses.first()
    with pytest.raises(OSError, match="no address"):
        await Addresses().first()


async def test_unexpected_exception_propagates_instead_of_trying_the_next_address() -> None:
    with pytest.raises(ZeroDivisionError):
        await Addresses(a=(0.1, ZeroDivisionError()), b=1.0).first()


async def test_cancellation_cancels_all_pending_dials() -> None:
    addresses = Addresses(a=FOR_EVER, b=FOR_EVER)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await addresses.first()
    assert addresses.cancelled == ["a", "b"]


async def test_address_families_are_interleaved() -> None:
    six, four = [(f"::{n}", 1) for n in range(3)], [(f"10.0.0.{n}", 1) for n in range(2)]
    assert interleaved([*six, *four]) == [six[0], four[0], six[1], four[1], six[2]]
    assert interleaved([*four, *six[:1]]) == [four[0], six[0], four[1]]
    assert interleaved([]) == []
