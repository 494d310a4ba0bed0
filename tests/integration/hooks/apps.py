"""The programs of the tests with several processes. `relay` also runs on a release without hooks."""

from clusterkit import GenServer, Node, call, cast
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE


class Notes(GenServer):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @cast
    async def note(self, text: str, padding: bytes = b"") -> None:
        self.notes.append(text)

    @call
    async def read(self) -> list[str]:
        return self.notes

    @call
    async def ask(self, node: str) -> list[str]:
        return await self.node.ref(Notes, "notes", on=node).proxy.read()


async def relay(argument: dict) -> None:
    async with Node(argument["address"], cookie=COOKIE) as node:
        await node.start(Notes(), name="notes")
        await node.ring.join("test", argument["seeds"])
        node.actors(Notes)
        report(address=node.id.address)
        await node.run_until_signal()
