"""Load for the shop, in which every answer is checked against what was acknowledged before."""

import asyncio
import json
import time
from collections import Counter, defaultdict
from contextlib import aclosing, asynccontextmanager, suppress
from itertools import cycle
from random import Random

import httpx

from tests.integration.deployment.containers import DEADLINE, until

PRODUCTS = ("apples", "pears", "plums")
STOCK = 100  # of each product
CUSTOMERS = 6
BUYERS = 2  # the customers who also check out
LINES = 40  # in one cart, after which the customer takes another name
PAUSE = 0.25  # seconds between two rounds of a customer
ATTEMPTS = 5  # for the final check of a cart
ROUNDS = 4000  # of each customer, at most


class Cart:
    """What the shop may answer about one cart, whose requests are sent one after another.

    A line is identified by its note. The shop numbers the lines in the order in which it adds them.
    """

    def __init__(self):
        self.certain = set()
        """The lines that were acknowledged or seen."""
        self.possible = set()
        """The certain lines, and those whose requests ended without saying whether they were executed."""
        self.gone = set()
        self.checkout_pending = False
        """Whether a checkout ended without an answer, so that it may take effect at any time."""
        self.numbers = {}

    def added(self, note, executed):
        """Record the outcome of adding a line: "yes", "no" or "maybe"."""
        if executed != "no":
            self.possible.add(note)
        if executed == "yes":
            self.certain.add(note)

    def checked_out(self, executed):
        self.checkout_pending |= executed == "maybe"
        if executed == "yes":
            self.gone |= self.certain

    def check(self, lines):
        """Check the lines of an answer."""
        notes = {line["note"] for line in lines}
        assert len(notes) == len(lines), f"a line was added twice: {lines}"
        assert notes <= self.possible, f"refused lines were added: {notes - self.possible}"
        assert not notes & self.gone, f"sold lines have returned: {notes & self.gone}"
        missing = self.certain - self.gone - notes
        assert self.checkout_pending or not missing, f"acknowledged lines are missing: {missing}"
        for line in lines:
            assert self.numbers.setdefault(line["number"], line["note"]) == line["note"], f"a number is reused: {line}"
            assert line["number"] <= len(self.possible), f"more lines were added than sent: {line}"
        self.gone |= missing
        self.certain |= notes


class Load:
    """Sends each request to one of the ready containers, never repeats it, and counts the outcomes of each phase."""

    def __init__(self, platform, port):
        self.phase = "start"
        self.requests = Counter()
        self.failures = defaultdict(list)
        self.customers = [Customer(self, f"customer{number}", buys=number < BUYERS) for number in range(CUSTOMERS)]
        self.finishing = False
        self._platform = platform
        self._port = port
        self._random = Random(1)

    async def send(self, method, path, session="", body=None):
        """Return whether the request was executed ("yes", "no" or "maybe"), and its response if it succeeded."""
        started = time.strftime("%X")
        executed, response, reason = await self._send(method, path, session, body)
        self.requests[self.phase] += 1  # a fault also hits the requests that were sent just before its phase
        if response is None:
            self.failures[self.phase].append(f"{started} {method} {path}: {reason}")
        return executed, response

    async def _send(self, method, path, session, body):
        if not self._platform.endpoints:
            return "no", None, "no container is ready"
        container = self._random.choice(self._platform.endpoints)
        url = f"http://{container.address}:{self._port}{path}"
        request = asyncio.ensure_future(
            self._platform.client.request(method, url, json=body, headers={"Cookie": f"session={session}"})
        )
        try:
            await asyncio.wait([request, container.probing], return_when=asyncio.FIRST_COMPLETED)
        finally:
            request.cancel()  # a load balancer gives up the requests to a container that has vanished
            await asyncio.wait([request])
        if request.cancelled():
            return "maybe", None, f"{container.name} is gone"
        if isinstance(request.exception(), httpx.TransportError):
            return "maybe", None, f"{container.name} gave no answer: {request.exception()!r}"
        if (response := request.result()).is_success:
            return "yes", response, ""
        assert response.status_code == 503, f"{method} {url}: {response.text}"  # 401 means that a session is lost
        executed = "no" if response.json()["executed"] == "no" else "maybe"
        return executed, None, f"{container.name} answered {response.text}"

    async def progress(self):
        """Wait until every customer has completed several more rounds without a failure."""
        goals = {customer: customer.good_rounds + 5 for customer in self.customers}
        await until(lambda: all(customer.good_rounds >= goal for customer, goal in goals.items()), "requests succeed")

    async def check_accounts(self):
        """Check all carts once more, and that each container's stock has fallen by the number of lines sold."""
        sold = sum([await customer.settle() for customer in self.customers])
        assert sold > 0
        for container in self._platform.endpoints:
            expected = STOCK * len(PRODUCTS) - sold
            assert await self._watch_stock(container, expected) == expected, f"the stock on {container.name} is wrong"

    async def _watch_stock(self, container, expected):
        """Follow the total stock as a browser does, until it has fallen to the expected one. Return the last value."""
        left = None
        url = f"http://{container.address}:{self._port}/stock"
        with suppress(TimeoutError):
            async with (
                asyncio.timeout(DEADLINE),
                self._platform.client.stream("GET", url) as response,
                aclosing(response.aiter_lines()) as lines,
            ):
                async for line in lines:
                    if line.startswith("data: {") and (left := sum(json.loads(line[5:]).values())) <= expected:
                        break
        return left

    def report(self):
        lines = [f"{phase}: {len(self.failures[phase])} of {sent} failed" for phase, sent in self.requests.items()]
        return "\n".join(lines + [f"{phase}: {text}" for phase in self.requests for text in self.failures[phase][:30]])


class Customer:
    """Logs in, fills a cart and reads it back. A buyer also checks out, while there is certainly enough in stock."""

    def __init__(self, load, name, *, buys):
        self.good_rounds = 0
        self._load = load
        self._name = name
        self._budget = STOCK // BUYERS * len(PRODUCTS) // LINES if buys else 0  # the number of carts to buy
        self._visits = []

    async def shop(self):
        for visit in range(ROUNDS // LINES):
            if (session := await self._log_in(f"{self._name}-{visit}")) is None:
                return
            cart, buys = Cart(), visit < self._budget
            self._visits.append((session, cart, buys))
            for number, product in zip(range(LINES), cycle(PRODUCTS)):
                if self._load.finishing:
                    return
                good = await self._add(session, cart, product, str(number))
                good &= await self._read(session, cart) is not None
                if buys and number % 4 == 3:
                    good &= await self._check_out(session, cart)
                self.good_rounds += good
                await asyncio.sleep(PAUSE * 4 if buys else PAUSE)  # so that the stock lasts

    async def settle(self):
        """Check the final state of all carts, and return the number of lines that were sold."""
        sold = 0
        for session, cart, buys in self._visits:
            for attempt in range(ATTEMPTS):
                if (
                    (not buys or await self._check_out(session, cart))  # completes a checkout that failed halfway
                    and await self._add(session, cart, PRODUCTS[0], f"last {attempt}")  # its number counts all lines
                    and (lines := await self._read(session, cart))
                ):
                    break
            else:
                raise AssertionError(f"the cart of {self._name} cannot be used")
            assert len(cart.certain) <= lines[-1]["number"] <= len(cart.possible)
            sold += lines[-1]["number"] - len(lines)
        return sold

    async def _log_in(self, name):
        while not self._load.finishing:
            _, response = await self._load.send("POST", "/login", body={"name": name})
            if response is not None:
                return response.cookies["session"]
            await asyncio.sleep(PAUSE)
        return None

    async def _add(self, session, cart, product, note):
        executed, _ = await self._load.send("POST", "/cart", session, {"product": product, "note": note})
        cart.added(note, executed)
        return executed == "yes"

    async def _read(self, session, cart):
        _, response = await self._load.send("GET", "/cart", session)
        if response is None:
            return None
        cart.check(lines := response.json()["lines"])
        return lines

    async def _check_out(self, session, cart):
        executed, response = await self._load.send("POST", "/checkout", session)
        cart.checked_out(executed)
        assert response is None or response.json() == {"sold_out": []}
        return executed == "yes"


@asynccontextmanager
async def run_load(platform, port):
    """Let the customers shop during the block, and then check the accounts."""
    load = Load(platform, port)
    try:
        async with asyncio.TaskGroup() as tasks:
            for customer in load.customers:
                tasks.create_task(customer.shop())
            await load.progress()
            yield load
            load.finishing = True
        load.phase = "accounts"
        await load.check_accounts()
    finally:
        print(load.report())
