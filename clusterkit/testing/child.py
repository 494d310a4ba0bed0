"""The main program of the child processes of `clusterkit.testing.processes`.

``python -m clusterkit.testing.child module:function argument`` imports the function, calls it with the argument (JSON)
and runs the returned coroutine. The function sends results to its parent with `report`. Each report is one line on
stdout that is written immediately, so it survives a kill -9 right afterwards.

A child exits when its parent does, because its stdin is a pipe that the parent holds open.
"""

import asyncio
import importlib
import json
import os
import sys
from collections.abc import Callable, Coroutine
from typing import Any

from clusterkit.node.node import Node

REPORT = "@clusterkit "
ORPHANED = 86  # the exit status of a child whose parent has exited


def report(**facts: Any) -> None:
    """Send facts to the parent; they must be valid JSON."""
    os.write(sys.stdout.fileno(), f"{REPORT}{json.dumps(facts)}\n".encode())


def find(target: str) -> Callable[[Any], Coroutine[Any, Any, object]]:
    """Import and return ``module:function``."""
    module, _, function = target.partition(":")
    found: Callable[[Any], Coroutine[Any, Any, object]] = getattr(importlib.import_module(module), function)
    return found


async def run(target: str, argument: Any) -> None:
    """Run the function, and exit when the parent exits."""
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), _end_with_the_parent)
    await find(target)(argument)


async def member(argument: dict[str, Any]) -> None:
    """Run one node of a `ProcessCluster`: start its app, join, report, and wait for a signal."""
    async with Node(argument["address"], database="") as node:
        node.ring._joined.evidence.may_be_known = argument["is_restart"]  # noqa: SLF001 - its first port is new
        if argument["app"] is not None:
            await find(argument["app"])(node)
        await node.ring.join(argument["ring"], argument["seeds"])
        report(node=str(node.id), incarnation=node.id.incarnation)
        await node.run_until_signal()


def _end_with_the_parent() -> None:
    if not os.read(sys.stdin.fileno(), 4096):
        os._exit(ORPHANED)


if __name__ == "__main__":
    asyncio.run(run(sys.argv[1], json.loads(sys.argv[2])))
