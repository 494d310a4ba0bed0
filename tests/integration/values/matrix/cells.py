"""A cell takes one row through one operation and one way in.

An operation is written once, with `done`, `entered` and `following`. For the blocking API it runs in a thread without
an event loop, where those never wait.
"""

import asyncio
import inspect
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

TIMEOUT = 60
ASYNC_WAYS = "member", "client"
WAYS = *ASYNC_WAYS, "blocking", "blocking_client"


@dataclass
class Cell:
    cluster: Any
    app: Any
    way: str
    via: Any
    """The node or client of that way."""
    key: str
    """No other cell has a key that begins with this one."""
    first: Any
    second: Any

    async def until(self, function):
        """Return the first result of a function that is true."""
        deadline = time.monotonic() + TIMEOUT
        while not (result := await done(function())):
            assert time.monotonic() < deadline
            await done(asyncio.sleep(0.05) if self.way in ASYNC_WAYS else time.sleep(0.05))
        return result


def operation(function=None, *, ways=WAYS):
    """Make a function a column of the matrix, for the ways in that have its methods."""
    if function is None:
        return partial(operation, ways=ways)
    function.ways = ways
    return function


on_a_member = operation(ways=["member"])


async def done(result):
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entered(block):
    async with AsyncExitStack() as stack:
        is_blocking = type(block).__module__.startswith("clusterkit.sync")
        yield stack.enter_context(block) if is_blocking else await stack.enter_async_context(block)


async def following(items):
    return next(items) if hasattr(items, "__next__") else await anext(items)


async def listed(items):
    items = await done(items)
    return list(items) if hasattr(items, "__iter__") else [item async for item in items]


async def raises(error, function):
    try:
        await done(function())
    except error as raised:
        return raised
    raise AssertionError(f"no {error.__name__}")


def without_a_loop(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the blocking API has returned something to await")
