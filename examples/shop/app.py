"""A shop: carts are actors, sessions and the stock are stores, and every browser sees the stock change.

$ pip install fastapi uvicorn
$ uvicorn examples.shop.app:app --workers 4

SHOP_STORAGE chooses where the data is kept: a database URL (the default is sqlite:///shop.db), a directory for the
replicas of the ring, or "memory". docs/operations/storage.md compares them. CLUSTERKIT_DATABASE and CLUSTERKIT_STATE_DIR work
too, and examples/deployment/shop/ uses them to run the shop on several machines.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_urlsafe
from typing import Annotated, Any, Literal, get_args

from fastapi import Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from pydantic import BaseModel, Field

from clusterkit import ClusterError, GenServer, KeyPut, Node, Synced, Topic, call, web

Product = Literal["apples", "pears", "plums"]
SESSION_TTL = 7 * 24 * 3_600
MAX_LINES = 500
INITIAL_STOCK = 100

logger = logging.getLogger("shop")


@dataclass
class Stock:
    """How many items of a product are left, and the ids of its sales."""

    left: int = INITIAL_STOCK
    sales: list[str] = field(default_factory=list)


class Cart(GenServer):
    """The cart of one customer. Its fields are saved before a call returns."""

    lines: list[dict[str, Any]]
    added: int = 0

    @call
    async def add(self, product: str, note: str) -> bool:
        if len(self.lines) >= MAX_LINES:
            return False
        self.added += 1
        self.lines.append({"number": self.added, "product": product, "note": note})
        return True

    @call
    async def read(self) -> list[dict[str, Any]]:
        return self.lines

    @call
    async def check_out(self) -> list[dict[str, Any]]:
        """Buy the items that are in stock, and return the lines that stay in the cart."""
        self.lines = [line for line in self.lines if not await self.buy(line)]
        return self.lines

    async def buy(self, line: dict[str, Any]) -> bool:
        # The stock and the cart are two separate writes. If the worker dies between them, the customer checks out
        # again, and the stock recognizes the sale by its id.
        sale = f"{self.key}/{line['number']}"

        def sell(stock: Stock | None) -> Stock:
            stock = stock or Stock()
            if sale in stock.sales or not stock.left:
                return stock
            return Stock(stock.left - 1, [*stock.sales, sale])

        return sale in (await self.node.store("stock", type=Stock).update(line["product"], sell)).sales


def stock_topic(node: Node) -> Topic[dict[str, int]]:
    """Return the topic of this worker's browsers. A new browser gets its last message first."""
    return node.topic(f"stock:{node.id.name}", history=1, type=dict[str, int])


async def publish_stock(node: Node) -> None:
    left = dict.fromkeys(get_args(Product), INITIAL_STOCK)
    synced = False
    async with node.store("stock", type=Stock).watch() as changes:
        async for change in changes:
            if isinstance(change, KeyPut):
                left[change.key] = change.value.left
            if synced := synced or isinstance(change, Synced):
                await stock_topic(node).publish(dict(left))


async def keep_publishing_stock(node: Node) -> None:
    while True:
        try:
            await publish_stock(node)
        except ClusterError as error:  # for example, the other machines have not started yet
            logger.warning("cannot watch the stock: %s", error)
        await asyncio.sleep(1)


@asynccontextmanager
async def open_shop(app: FastAPI) -> AsyncIterator[None]:
    """Start the worker without waiting for the store, so that it can tell a probe why it is not ready."""
    node: Node = app.state.node
    app.state.carts = node.actors(Cart)
    async with asyncio.TaskGroup() as tasks:
        publishing = tasks.create_task(keep_publishing_stock(node))
        yield
        publishing.cancel()


def storage_settings() -> dict[str, Any]:
    if os.environ.get("CLUSTERKIT_DATABASE") or os.environ.get("CLUSTERKIT_STATE_DIR"):
        return {}  # the node reads these variables itself
    storage = os.environ.get("SHOP_STORAGE", "sqlite:///shop.db")
    return {} if storage == "memory" else {"database": storage} if "://" in storage else {"state_dir": storage}


app = FastAPI(title="Shop", lifespan=web.lifespan("shop", app_lifespan=open_shop, **storage_settings()))
app.add_route("/ready", web.ready)


class Login(BaseModel):
    name: str = Field(pattern=r"^[\w-]{1,40}$")


class Line(BaseModel):
    product: Product
    note: str = Field("", max_length=100)


async def customer_of(request: Request, session: Annotated[str, Cookie(max_length=100)] = "") -> str:
    name: str | None = await request.state.node.store("sessions", type=str).get(session) if session else None
    if name is None:
        raise HTTPException(401, "log in first")
    return name


Customer = Annotated[str, Depends(customer_of)]


@app.exception_handler(ClusterError)
async def unavailable(request: Request, error: ClusterError) -> JSONResponse:
    logger.warning("%s %r failed: %r", request.method, request.url.path, error)
    return JSONResponse({"detail": "try again later", "executed": getattr(error, "executed", "maybe")}, 503)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/login")
async def log_in(request: Request, response: Response, login: Login) -> None:
    """Start a session. A real shop would check a password here."""
    session = token_urlsafe()
    await request.state.node.store("sessions", type=str).put(session, login.name, ttl=SESSION_TTL)
    response.set_cookie("session", session, max_age=SESSION_TTL, httponly=True, samesite="strict")


@app.get("/cart")
async def read_cart(customer: Customer) -> dict[str, Any]:
    return {"customer": customer, "lines": await app.state.carts[customer].read()}


@app.post("/cart", status_code=204)
async def add_to_cart(customer: Customer, line: Line) -> None:
    if not await app.state.carts[customer].add(line.product, line.note):
        raise HTTPException(409, "the cart is full")


@app.post("/checkout")
async def check_out(customer: Customer) -> dict[str, Any]:
    return {"sold_out": await app.state.carts[customer].check_out()}


@app.get("/stock")
async def stock(request: Request) -> StreamingResponse:
    return StreamingResponse(web.event_stream(stock_topic(request.state.node).subscribe()), headers=web.SSE_HEADERS)
