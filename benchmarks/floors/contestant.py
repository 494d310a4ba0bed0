"""A contestant is a process that starts one scene, and takes a turn whenever it is asked to.

Each has its own processes, so that it is charged for no other's time, and can import its own tree of clusterkit.
"""

import asyncio
import importlib
import json
import logging
import os
import subprocess
import sys
import traceback
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import clusterkit
from benchmarks import report, servers
from benchmarks.floors.rows import Row
from benchmarks.floors.timing import TakeTurn

TURN_TIMEOUT = 120.0  # seconds


class TurnFailed(Exception):
    """An operation has raised, or the wrong thing has arrived."""


@asynccontextmanager
async def contestant(module: str, rows: Sequence[Row], tree: Path) -> AsyncIterator[TakeTurn]:
    """Run a module of this package with the clusterkit in ``tree``, a folder that has no other benchmarks."""
    command = sys.executable, "-m", "benchmarks.floors.contestant", module, *map(str, rows)
    variables = os.environ | {
        "PYTHONSAFEPATH": "1",
        "PYTHONPATH": f"{tree}{os.pathsep}{report.ROOT}",
        "CLUSTERKIT_ENCRYPTION": "required",
        "OPENBLAS_NUM_THREADS": "1",  # its idle threads would spin
    }
    async with servers.process(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables) as running:
        imported = await asyncio.wait_for(servers.read_line(running), servers.START_TIMEOUT)
        assert (tree / "clusterkit").samefile(imported), f"the contestant has imported {imported}"

        async def take_turn(row: Row, seconds: float) -> float:
            [answer] = await servers.ask_all([running], [str(row), seconds])
            if isinstance(answer, str):
                raise TurnFailed(answer)
            return float(answer)

        yield take_turn
        await asyncio.wait_for(running.communicate(b"\n"), servers.START_TIMEOUT)


async def serve(module: str, *rows: str) -> None:
    """Answer each line of stdin with the microseconds of a turn, or with the traceback of its failure."""
    logging.basicConfig(level=logging.ERROR)  # large values block the loop, which a node warns of
    async with AsyncExitStack() as stack:
        take_turn = await importlib.import_module(f"benchmarks.floors.{module}").start(stack, [*map(Row.named, rows)])
        print(Path(clusterkit.__file__).parent, flush=True)
        while line := (await asyncio.to_thread(sys.stdin.readline)).strip():
            row, seconds = json.loads(line)
            try:
                answer = await asyncio.wait_for(take_turn(Row.named(row), seconds), seconds + TURN_TIMEOUT)
            except Exception:  # noqa: BLE001 - the run fails at its end
                answer = traceback.format_exc()
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
