"""A FastAPI application that follows several guides at once. Only its lifespan has the settings, from SITE_SETTINGS."""

import json
import os

from fastapi import FastAPI, Request
from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded

import clusterkit.contrib.limits  # noqa: F401 - it registers the scheme
from clusterkit import sync, web

limiter = Limiter(key_func=lambda request: request.query_params["visitor"], storage_uri="clusterkit://shop")
node = sync.Node("shop")
app = FastAPI(lifespan=web.lifespan("shop", **json.loads(os.environ["SITE_SETTINGS"])))
app.state.limiter = limiter
app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)


@app.get("/search")
@limiter.limit("10/hour")
async def search(request: Request) -> int:
    return await request.state.node.store("site").increment("searches")


@app.get("/pid")
def pid(request: Request) -> dict[str, int]:
    assert node.id == request.state.node.id
    return {node.id.name: os.getpid()}


@app.get("/state")
def state() -> list[int]:
    return [len(node.members()), node.store("site").get("searches")]
