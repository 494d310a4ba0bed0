"""An etcd for one test."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx

from clusterkit.testing.ports import hold_port

PATIENCE = 60.0  # seconds


@asynccontextmanager
async def run_etcd(folder: Path) -> AsyncIterator[str]:
    """Run an etcd on loopback, and return its address."""
    ports = [hold_port() for _ in range(2)]
    address, peer = (f"http://127.0.0.1:{port.getsockname()[1]}" for port in ports)
    options = {
        "data-dir": folder / "etcd",
        "listen-client-urls": address,
        "advertise-client-urls": address,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"default={peer}",
        "log-level": "error",
    }
    command = [part for name, value in options.items() for part in (f"--{name}", str(value))]
    process = await asyncio.create_subprocess_exec("etcd", *command)
    try:
        async with httpx.AsyncClient(trust_env=False) as client, asyncio.timeout(PATIENCE):
            while True:
                try:
                    if (await client.get(f"{address}/health")).json()["health"] == "true":
                        break
                except httpx.HTTPError:
                    await asyncio.sleep(0.05)
        yield address
    finally:
        process.kill()
        await process.wait()
        for port in ports:
            port.close()
