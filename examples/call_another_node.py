"""Call an actor on another node. Two nodes in one program stand in for two machines.

python examples/call_another_node.py
"""

import asyncio

from clusterkit import From, GenServer, Node, on


class Greeter(GenServer):
    @on("hello")  # handles the event "hello", with its data and its sender
    async def hello(self, data: str, frm: From) -> str:
        return f"world, {data} from {frm.peer.name}"  # the return value is the reply of a call


async def main() -> None:
    async with Node("hello") as one, Node("hello") as other:  # they find each other by this name
        await one.start(Greeter(), name="greeter")
        greeter = other.ref(Greeter, "greeter", on="hello-1")
        print(await greeter.call("hello", "I call"))
        print("members:", ", ".join(str(node) for node in other.ring.nodes))


if __name__ == "__main__":
    asyncio.run(main())
