"""Runs a temporary etcd cluster on loopback for one test."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import httpx
import pytest

from clusterkit.testing.ports import hold_port

TIMEOUT = 60.0  # seconds


class Member:
    """One process of an etcd cluster."""

    def __init__(self, address, options, verify):
        self.address = address
        self.options = options
        self.verify = verify
        self.process = None

    async def start(self):
        self.process = await asyncio.create_subprocess_exec(
            "etcd", *(f"--{name}={value}" for name, value in self.options.items())
        )

    async def kill(self):
        if self.process is not None and self.process.returncode is None:
            self.process.kill()
            await self.process.wait()

    async def post(self, method, **body):
        async with httpx.AsyncClient(trust_env=False, verify=self.verify, timeout=TIMEOUT) as client:
            return (await client.post(f"{self.address}/v3/{method}", json=body)).raise_for_status().json()

    async def ready(self):
        async with (
            httpx.AsyncClient(trust_env=False, verify=self.verify) as client,
            asyncio.timeout(TIMEOUT),
        ):
            while True:
                with suppress(httpx.HTTPError):
                    if (await client.get(f"{self.address}/health")).json()["health"] == "true":
                        return
                await asyncio.sleep(0.05)

    async def is_leader(self):
        status = await self.post("maintenance/status")
        return status["leader"] == status["header"]["member_id"]


@asynccontextmanager
async def run_members(folder, count=1, *, options=None, tls=None):
    """Run an etcd cluster and yield its members. If ``options`` enable TLS, ``tls`` is the client's SSL context."""
    if shutil.which("etcd") is None:
        pytest.skip("needs etcd: apt-get install etcd-server")
    with ExitStack() as ports:
        places = [f"127.0.0.1:{ports.enter_context(hold_port()).getsockname()[1]}" for _ in range(2 * count)]
        peers = [f"http://{place}" for place in places[count:]]
        members = []
        for number, peer in enumerate(peers):
            address = f"{'https' if tls else 'http'}://{places[number]}"
            own = {
                "name": f"m{number}",
                "data-dir": folder / f"etcd-{number}",
                "listen-client-urls": address,
                "advertise-client-urls": address,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(f"m{other}={url}" for other, url in enumerate(peers)),
                "logger": "zap",
                "log-level": "error",
            }
            members.append(Member(address, own | (options or {}), tls or False))
        try:
            for member in members:
                await member.start()
            for member in members:
                await member.ready()
            yield members
        finally:
            for member in members:
                await member.kill()


@asynccontextmanager
async def run_etcd(folder: Path) -> AsyncIterator[str]:
    """Run a single-member etcd cluster and yield its address."""
    async with run_members(folder) as [member]:
        yield member.address
