"""Actors that report what a command gave them. As a program, this is a member that has them."""

import asyncio
import functools
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

from pydantic import BaseModel

from clusterkit import GenServer, Node, call, cast


@dataclass
class Price:
    amount: Decimal
    rate: float = 1.0


class Owner(BaseModel):
    name: str
    since: date


def connected(method):
    @functools.wraps(method)
    async def wrapper(self, *args, **kwargs):
        return await method(self, "connection", *args, **kwargs)

    return wrapper


class Device(GenServer):
    version: str = "1.9"

    @call
    async def take(
        self,
        text: str = "",
        amount: Decimal = Decimal(0),
        flag: bool = True,
        count: int = 0,
        rate: float = 0.0,
        day: date | None = None,
        names: dict[int, str] | None = None,
        price: Price | None = None,
        owner: Owner | None = None,
        anything=None,
        *,
        show: str = "text",
    ) -> str:
        return repr(locals()[show])

    @call
    @connected
    async def label(self, connection: object, name: str, count: int) -> str:
        return repr((name, count))

    @call
    @connected
    async def plan(self, connection: object, day: date) -> str:
        return repr(day)

    @cast
    async def pin(self, version: str, build: int = 0) -> None:
        self.version = version

    @call
    async def pinned(self) -> str:
        return repr(self.version)


async def main(cookie: str, seed: str) -> None:
    async with Node("old@127.0.0.1:0", cookie=cookie) as node:
        await node.ring.join("test", [seed])
        await node.start(Device(), name="device")
        node.actors(Device)
        print(node.id.port, flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
