"""Call all nodes in parallel, and send your own classes.

python examples/ask_all_nodes.py
"""

import asyncio
from dataclasses import dataclass

from clusterkit import GenServer, Node, call, cast, message


@message  # can be sent to other nodes, and is checked against its annotations on arrival
@dataclass
class Price:
    sku: str
    cents: int


class Prices(GenServer):
    def __init__(self) -> None:
        self.book: dict[str, Price] = {}

    @call(concurrent=True)  # may run while another call awaits
    async def get(self, sku: str) -> Price:
        return self.book[sku]

    @cast
    async def put(self, price: Price) -> None:
        self.book[price.sku] = price


async def main() -> None:
    async with Node("prices") as one, Node("prices") as other, Node("prices"):
        await one.ring.converged()  # all three know each other
        await one.start(Prices(), name="prices")
        await other.start(Prices(), name="prices")

        told = await one.abcast(["prices-1", "prices-2"], "prices", Prices.put, Price("apple", 120))
        print("put on:", ", ".join(sorted(peer.name for peer in told.ok)))
        got = await one.multicall(one.ring.alive, "prices", Prices.get, "apple")  # Replies[Price]
        print("cents:", sorted((peer.name, price.cents) for peer, price in got.ok.items()))
        for peer, error in got.failed.items():  # a node that fails does not hide the other results
            print(f"no answer from {peer.name}: {error}")


if __name__ == "__main__":
    asyncio.run(main())
