"""Applications for `test_servers`, which runs each on four workers."""

import os

import socketio
from limits import parse, strategies
from limits.aio import strategies as async_strategies
from limits.storage import storage_from_string

import clusterkit.contrib.limits  # noqa: F401
from clusterkit.contrib.socketio import AsyncManager, Manager
from tests.support.nodes import QUICK

LIMIT = parse("100/hour")
storage = storage_from_string("clusterkit://apps", config=QUICK)
async_storage = storage_from_string("async+clusterkit://apps")


def wsgi_limits(environ, start_response):
    """The path is the strategy."""
    is_admitted = strategies.STRATEGIES[environ["PATH_INFO"][1:]](storage).hit(LIMIT, "everybody")
    start_response("200 OK" if is_admitted else "429 Too Many Requests", [])
    return [str(os.getpid()).encode()]


async def asgi_limits(scope, receive, send):
    is_admitted = await async_strategies.STRATEGIES[scope["path"][1:]](async_storage).hit(LIMIT, "everybody")
    await send({"type": "http.response.start", "status": 200 if is_admitted else 429})
    await send({"type": "http.response.body", "body": str(os.getpid()).encode()})


async_server = socketio.AsyncServer(async_mode="asgi", client_manager=AsyncManager("apps"))
asgi_socketio = socketio.ASGIApp(async_server)
server = socketio.Server(async_mode="threading", client_manager=Manager("apps"))
wsgi_socketio = socketio.WSGIApp(server)


@async_server.on("do")
async def do_async(sid, method, arguments):
    """Call a method of the server for a client. The reply has the process id and the result."""
    return os.getpid(), method and await getattr(async_server, method)(**arguments)


@server.on("do")
def do(sid, method, arguments):
    return os.getpid(), method and getattr(server, method)(**arguments)
