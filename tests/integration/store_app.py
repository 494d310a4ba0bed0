"""A member that writes into the ring's store all the time, and is killed again and again: see test_ring_store_kill.py."""

import asyncio
from typing import Any

from clusterkit import Config, Node, NoQuorum
from clusterkit.runtime import now
from clusterkit.testing.child import report

PACE = 0.01  # seconds between two writes


async def serve(argument: dict[str, Any]) -> None:
    """Write numbers, and report each that was acknowledged, with the seconds that it took."""
    config = Config(watchdog=None, redial_first=0.02, redial_most=0.2)
    async with Node(argument["address"], state_dir=argument["folder"], config=config) as node:
        await node.ring.join("store", argument["seeds"], wait=True, timeout=60)
        report(node=str(node.id))
        numbers = node.store("numbers")
        for number in range(1_000_000_000):
            key, began = f"{node.id.incarnation}:{number}", now()
            try:
                await numbers.put(key, number)
                report(acknowledged=key, number=number, seconds=now() - began)
            except NoQuorum as error:
                report(silent=error.silent, text=str(error))
            await asyncio.sleep(PACE)
