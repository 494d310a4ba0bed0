"""The setup of children whose event loop a test can block."""

import time
from pathlib import Path

from clusterkit import GenServer, Node, call, cast
from tests.support.carts import Cart


class Blocker(GenServer):
    @cast
    async def block(self, file: str) -> None:
        """Create a file, and block the loop until the test removes it."""
        Path(file).touch()
        while Path(file).exists():
            time.sleep(0.05)

    @call
    async def ping(self) -> None:
        """Answer once the loop runs."""


async def serve(node: Node) -> None:
    node.actors(Cart)
    await node.start(Blocker(), name="blocker")
