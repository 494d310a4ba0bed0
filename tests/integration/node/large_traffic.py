"""An actor that members of the previous release and of this one both run, to send each other large values."""

import asyncio
from random import Random
from typing import Any

import numpy as np

import clusterkit
from clusterkit import Config, GenServer, Node, call, cast
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE


def config(encryption: str) -> Config:
    return Config(call_timeout=60, encryption=encryption)


def values() -> list[Any]:
    data = Random(1).randbytes
    return [
        data(1 << 20),
        data(5_000_001),
        [data(64 << 10) for _ in range(64)] + [b"rest"],
        [{"id": number, "data": data(50_000)} for number in range(30)],
        [data(17_000) for _ in range(600)],  # more segments than an announcement may have
        {"first": data(700_000), "second": [data(700_000), "text"]},
        "ä" * 1_000_000,
        list(range(100_000)),
    ]


class Mirror(GenServer):
    async def init(self) -> None:
        self.kept: list[Any] = []

    @call
    async def echo(self, value: Any) -> Any:
        return value

    @call
    async def double(self, array: np.ndarray) -> np.ndarray:
        return 2 * array

    @cast
    async def keep(self, value: Any) -> None:
        self.kept.append(value)

    @call
    async def has_all(self) -> bool:
        return self.kept == values()

    @call
    async def try_peer(self, name: str) -> tuple[str, int]:
        """Send all values to a peer in every way. Return this release, and the replies that nobody had asked for."""
        peer, array = self.node.ref(Mirror, "mirror", on=name), np.arange(1_000_000.0)
        assert await asyncio.gather(*(peer.call(Mirror.echo, value) for value in values())) == values()
        burst = [Random(seed).randbytes(64 << 10) for seed in range(64)]
        assert await asyncio.gather(*(peer.call(Mirror.echo, value) for value in burst)) == burst
        assert np.array_equal(await peer.call(Mirror.double, array), 2 * array)
        for value in values():
            await peer.cast(Mirror.keep, value=value)
        assert await peer.call(Mirror.has_all)
        return clusterkit.__version__, self.node.kernel.counters["late_replies"]


async def member(encryption: str) -> None:
    async with Node("old@127.0.0.1:0", cookie=COOKIE, config=config(encryption)) as node:
        await node.start(Mirror(), name="mirror")
        await node.ring.join("test", [])
        report(address=node.id.address)
        await node.run_until_signal()
