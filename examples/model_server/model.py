"""The actor that runs in each child process, or on each machine. Both sides import it, because no code is sent."""

import asyncio
import os
import time

from clusterkit import GenServer, call

RESOURCE = "models"


class Model(GenServer):
    """Stands for something that is slow to load, and handles one request at a time."""

    def __init__(self, size: str) -> None:
        self.size = size

    async def init(self) -> None:
        # This loads the weights. It uses a thread, because a node whose event loop is blocked for long counts as dead.
        await asyncio.to_thread(time.sleep, 0.2)
        self.offer = await self.node.services.register("model", RESOURCE)  # from now on, pools send it calls

    @call
    async def count_words(self, text: str) -> tuple[str, int]:
        """Return the name of this machine, and the answer."""
        await asyncio.sleep(0.02)
        return self.node.id.name, len(text.split())

    @call
    async def process_id(self) -> int:
        return os.getpid()

    async def terminate(self, reason: object) -> None:  # noqa: ARG002
        await self.offer.deregister()
