"""`examples/shop/` under real servers: no deploy loses an acknowledged change, or applies one twice."""

import asyncio
import json
import os
import signal
import sys
from collections import Counter
from contextlib import asynccontextmanager, suppress
from itertools import count

import httpx
import pytest

from clusterkit.testing.ports import hold_port
from tests.integration.support.web_servers import TIMEOUT, listen
from tests.support.nodes import eventually
from tests.support.postgres import listens

STARTED = "Application startup complete"


class Shop:
    """A web server on a port that stays the same."""

    def __init__(self, server, storage, port):
        self.server = server
        self.url = f"http://127.0.0.1:{port}"
        self.port = port
        self.storage = storage.url or {"memory": "memory", "disk": str(storage.folder / "state")}[storage.kind]
        self.log = storage.folder / "server.log"
        self.log.touch()
        self.process = None

    async def start(self, workers):
        options = {
            "uvicorn": ["--port", self.port, "--timeout-worker-healthcheck", 60, "--no-access-log"],
            "gunicorn": ["-b", f"127.0.0.1:{self.port}", "-k", "uvicorn.workers.UvicornWorker", "--no-control-socket"],
        }[self.server]
        command = ["-m", self.server, "examples.shop.app:app", "--workers", workers, *options]
        async with self.until_started(workers):
            with self.log.open("ab") as log:
                self.process = await asyncio.create_subprocess_exec(
                    sys.executable,
                    *map(str, command),
                    env=os.environ | {"SHOP_STORAGE": self.storage},
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )

    @asynccontextmanager
    async def until_started(self, workers):
        goal = self.log.read_text().count(STARTED) + workers
        yield
        await eventually(lambda: self.log.read_text().count(STARTED) >= goal or self.process.returncode, TIMEOUT)
        assert self.process.returncode is None, self.log.read_text()
        await eventually(lambda: listens(self.port), TIMEOUT)

    async def stop(self):
        self.process.terminate()
        await asyncio.wait_for(self.process.wait(), TIMEOUT)

    async def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        await self.process.wait()

    def client(self):
        return httpx.AsyncClient(base_url=self.url, trust_env=False, timeout=TIMEOUT, verify=False)


@asynccontextmanager
async def run_shop(server, storage, workers):
    with hold_port() as held:
        shop = Shop(server, storage, held.getsockname()[1])
        try:
            await shop.start(workers)
            yield shop
        finally:
            await shop.kill()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "disk", "sqlite", "postgresql"])
async def test_a_customer_buys_and_a_browser_sees_the_stock_fall(make_storage, kind):
    async with run_shop("uvicorn", make_storage(kind), 1) as shop, shop.client() as client:
        assert "<h1>Shop</h1>" in (await client.get("/")).text
        assert (await client.get("/cart")).status_code == 401
        (await client.post("/login", json={"name": "ada"})).raise_for_status()
        for product in ("pears", "pears", "plums"):
            (await client.post("/cart", json={"product": product})).raise_for_status()
        async with listen(f"{shop.url}/stock") as events:
            assert (await client.post("/checkout")).json() == {"sold_out": []}
            expected = {"apples": 100, "pears": 98, "plums": 99}
            await anext(event async for event in events if json.loads(event["data"]) == expected)
            assert (await client.get("/cart")).json() == {"customer": "ada", "lines": []}
            await shop.stop()  # while the browser still listens
    assert "Traceback" not in shop.log.read_text()


class Customer:
    """Adds numbered lines to a cart, and never sends one twice."""

    def __init__(self, client):
        self.client = client
        self.acknowledged, self.refused = set(), set()

    async def shop(self):
        for number in count():
            try:
                response = await self.client.post("/cart", json={"product": "pears", "note": str(number)})
            except httpx.TransportError:
                await asyncio.sleep(0.1)
                continue
            assert response.status_code in (204, 503), response.text  # in particular, the session is still there
            if response.status_code == 204:
                self.acknowledged.add(number)
            elif response.json()["executed"] == "no":
                self.refused.add(number)
            await asyncio.sleep(0.2)

    async def check(self):
        while (response := await self.client.get("/cart")).status_code == 503:
            await asyncio.sleep(0.1)
        times = Counter(int(line["note"]) for line in response.json()["lines"])
        assert set(times.values()) == {1}
        assert self.acknowledged <= times.keys()
        assert not self.refused & times.keys()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("server", ["uvicorn", "gunicorn"])
@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "disk"])
async def test_no_deploy_loses_or_repeats_a_change(make_storage, request, server, kind):
    async def progress():
        goals = [len(customer.acknowledged) + 3 for customer in customers]
        await eventually(
            lambda: all(len(c.acknowledged) >= goal for c, goal in zip(customers, goals, strict=True)), TIMEOUT
        )

    async with run_shop(server, make_storage(kind), 4) as shop, asyncio.TaskGroup() as tasks:
        customers = [Customer(shop.client()) for _ in range(12)]
        for number, customer in enumerate(customers):
            (await customer.client.post("/login", json={"name": f"customer{number}"})).raise_for_status()
        shopping = [tasks.create_task(customer.shop()) for customer in customers]
        await progress()
        async with shop.until_started(4):
            shop.process.send_signal(signal.SIGHUP)
        await progress()
        for end, workers in ((shop.stop, 4), (shop.kill, 4), (shop.stop, 1), (shop.kill, 4)):
            await end()
            await shop.start(workers)
            await progress()
        if kind == "postgresql":
            postgres = request.getfixturevalue("postgres")
            for mode in ("fast", "immediate"):
                await asyncio.to_thread(postgres.stop, mode)
                await asyncio.to_thread(postgres.start)
                await progress()
        for task in shopping:
            task.cancel()
        for customer in customers:
            await customer.check()
            await customer.client.aclose()
