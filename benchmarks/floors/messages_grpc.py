"""Calls with bytes on the streams of grpc.aio, as `benchmarks.message_path.python_rivals` makes them, over TLS."""

import os
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benchmarks.floors.rows import Row
from benchmarks.floors.timing import Operation, TakeTurn, returns, turns_of
from benchmarks.floors.values import value_of
from benchmarks.message_path.encryption import make_certificates
from benchmarks.message_path.python_rivals import grpc_calls


async def start(stack: AsyncExitStack, _rows: Sequence[Row]) -> TakeTurn:
    os.environ.update(make_certificates(Path(stack.enter_context(tempfile.TemporaryDirectory()))))
    ways = await stack.enter_async_context(grpc_calls("asyncio"))

    async def prepare(row: Row) -> Operation:
        value = value_of(row.value)
        return Operation(partial(ways["batch" if isinstance(value, list) else "stream"], value), returns(value))

    return turns_of(prepare)
