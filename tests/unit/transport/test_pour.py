"""`pour` passes a connection's bytes to a callback as they arrive: once each, in order, until the stream ends."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from clusterkit.core.transport.base import PouringStream, Stream
from clusterkit.core.transport.tcp import TcpNetwork, TcpStream
from tests.conftest import eventually

DEADLINE = 20.0


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[TcpStream, Stream]]:
    """Both ends of a connection whose other end is proven."""
    accepted: asyncio.Queue[Stream] = asyncio.Queue()
    listener = await TcpNetwork().listen("127.0.0.1", 0, accepted.put_nowait)
    near = await TcpStream.dial("127.0.0.1", listener.port)
    async with asyncio.timeout(DEADLINE):
        far = await accepted.get()
        await far.established()
        yield near, far
        near.abort()
        far.abort()
        await listener.aclose()


async def test_pour_delivers_buffered_and_later_bytes_once_and_in_order() -> None:
    async with connected() as (near, far):
        near.write(b"ab")
        assert await far.read(1) == b"a"
        await far.proven()
        assert isinstance(far, PouringStream)
        seen = bytearray()
        pouring = asyncio.create_task(far.pour(seen.extend))
        await eventually(lambda: seen == b"b")
        near.write(b"c" * 1_000_000)
        near.write(b"d")
        await near.aclose()
        await pouring
        assert seen == b"b" + b"c" * 1_000_000 + b"d"


async def test_pour_delivers_the_bytes_of_an_already_closed_stream() -> None:
    async with connected() as (near, far):
        await far.proven()
        near.write(b"all")
        await near.aclose()
        assert isinstance(far, PouringStream)
        seen = bytearray()
        await asyncio.sleep(0.05)  # either way is right: the end may come before or after the first read
        await far.pour(seen.extend)
        assert seen == b"all"


async def test_callback_error_ends_pour_and_is_raised() -> None:
    async with connected() as (near, far):
        await far.proven()
        assert isinstance(far, PouringStream)
        seen: list[bytes] = []

        def take(data: bytes) -> None:
            seen.append(data)
            if len(seen) == 2:
                raise ValueError("no more")

        def has(number: int) -> bool:
            return len(seen) == number

        pouring = asyncio.create_task(far.pour(take))
        for number in (1, 2):
            near.write(b"x")
            await eventually(partial(has, number))
        near.write(b"y")
        with pytest.raises(ValueError, match="no more"):
            await pouring
        assert seen == [b"x", b"x"]


async def test_pour_raises_when_the_connection_is_lost() -> None:
    async with connected() as (near, far):
        await far.proven()
        assert isinstance(far, PouringStream)
        seen = bytearray()
        pouring = asyncio.create_task(far.pour(seen.extend))
        near.write(b"x")
        await eventually(lambda: seen == b"x")
        far.write(bytes(1 << 20))  # unread bytes make the system send a reset
        await asyncio.sleep(0)
        near.abort()
        with pytest.raises(ConnectionError):
            await pouring


async def test_cancelled_pour_consumes_no_more_bytes() -> None:
    async with connected() as (near, far):
        await far.proven()
        assert isinstance(far, PouringStream)
        seen = bytearray()
        pouring = asyncio.create_task(far.pour(seen.extend))
        near.write(b"x")
        await eventually(lambda: seen == b"x")
        pouring.cancel()
        with pytest.raises(asyncio.CancelledError):
            await pouring
        near.write(b"y")
        assert await far.read(1) == b"y"
        assert seen == b"x"


@pytest.mark.parametrize(("is_long", "size"), [(False, 124 << 10), (True, 544 << 10)])
async def test_long_reads_are_made_only_on_request(is_long: bool, size: int) -> None:
    async with connected() as (_, far):
        await far.proven()
        far.expect_long(True)
        far.expect_long(is_long)
        assert len(far.get_buffer(-1)) == size


async def test_unread_authenticated_stream_blocks_its_writer() -> None:
    async with connected() as (near, far):
        await far.proven()
        near.write(bytes(20 << 20))
        draining = [asyncio.create_task(near.drain()) for _ in range(2)]
        await eventually(lambda: not far._transport.is_reading())
        assert len(far._unread) == 124 << 10
        assert not any(task.done() for task in draining)
        draining[0].cancel()
        size = 0
        while size < 20 << 20:
            size += len(await far.read(1 << 20))
        await draining[1]


async def test_a_writer_that_waits_learns_of_a_lost_connection() -> None:
    async with connected() as (near, far):
        near.write(bytes(20 << 20))
        draining = asyncio.create_task(near.drain())
        await asyncio.sleep(0)
        far.abort()
        with pytest.raises(ConnectionError):
            await draining
        with pytest.raises(ConnectionError):
            await near.drain()
