"""The environment of a simulated program: seeded randomness, a virtual clock, a table of hosts.

`clusterkit.runtime` uses it on a `SimulationLoop`, so the product's code runs unchanged. Each random stream is named
after its machine and its caller, so an additional draw in one place does not change the other streams.
"""

import asyncio
import ipaddress
import random
import socket
from collections.abc import Callable
from typing import TypeVar

from clusterkit.testing.machine import here

T = TypeVar("T")
_START = 1_767_225_600.0  # 2026-01-01 UTC, the wall-clock time at the start of a simulation


class SimulatedEnvironment:
    """A `clusterkit.runtime.Environment` that depends only on the seed."""

    def __init__(self, seed: int, clock: Callable[[], float]) -> None:
        self._seed = seed
        self._clock = clock
        self._streams: dict[str, random.Random] = {}
        self.hosts: dict[str, list[str]] = {"localhost": ["127.0.0.1"]}
        """The addresses of each known host name."""

    def wall_time(self) -> float:
        """Return Unix time in seconds, by the clock of the calling machine."""
        machine = here()
        return _START + self._clock() + (machine.skew if machine else 0.0)

    def entropy(self, size: int) -> bytes:
        """Return bytes from the machine's own seeded stream."""
        return self.rng("entropy").randbytes(size)

    def rng(self, name: str) -> random.Random:
        """Return the generator of this name on this machine, the same one at each call."""
        machine = here()
        stream = f"{self._seed}:{machine.name}:{name}" if machine else f"{self._seed}:{name}"
        if stream not in self._streams:
            self._streams[stream] = random.Random(stream)  # noqa: S311 - a simulation must repeat
        return self._streams[stream]

    async def resolve(self, host: str, port: int) -> list[tuple[str, int]]:
        """Resolve literal addresses and the names in ``hosts``; raises `OSError` for others."""
        await asyncio.sleep(0)
        if host in self.hosts:
            return [(address, port) for address in self.hosts[host]]
        try:
            return [(str(ipaddress.ip_address(host)), port)]
        except ValueError:
            raise socket.gaierror(socket.EAI_NONAME, f"unknown host {host!r} in the simulation") from None

    async def in_thread(self, work: Callable[[], T]) -> T:
        """Run ``work`` in the event loop, without virtual time passing."""
        await asyncio.sleep(0)
        return work()
