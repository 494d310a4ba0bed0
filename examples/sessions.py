"""Log in at one web worker and be logged in at all of them, even after one of them has died.

$ pip install starlette uvicorn
$ uvicorn examples.sessions:app --workers 4
$ curl -c cookies -X POST 'http://127.0.0.1:8000/login?name=Ada'
$ curl -b cookies http://127.0.0.1:8000
"""

from datetime import timedelta
from secrets import token_urlsafe  # session ids must be unguessable
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from clusterkit import Store, web

HALF_AN_HOUR = timedelta(minutes=30)


def sessions_of(request: Request) -> tuple[Store, str]:
    """Return the store, and the key of this browser."""
    sessions = request.state.node.store("sessions").with_(retry=2)  # a visit is still counted only once
    return sessions, request.cookies.get("session", "")[:100] or "none"


async def login(request: Request) -> Response:
    sessions, _ = sessions_of(request)
    user = {"name": request.query_params.get("name", "guest"), "visits": 0}
    session = token_urlsafe()
    await sessions.put(session, user, ttl=HALF_AN_HOUR)  # returns when a second worker has it too
    answer = Response(status_code=204)
    answer.set_cookie("session", session, httponly=True)
    return answer


async def visit(request: Request) -> Response:
    # called again if another request changed the session first
    def count(user: dict[str, Any] | None) -> dict[str, Any]:
        if user is None:
            raise HTTPException(401, "log in first")
        return {**user, "visits": user["visits"] + 1}

    sessions, session = sessions_of(request)
    return JSONResponse(await sessions.update(session, count, ttl=HALF_AN_HOUR))  # half an hour from now on


async def logout(request: Request) -> Response:
    sessions, session = sessions_of(request)
    await sessions.delete(session)
    return Response(status_code=204)


app = Starlette(
    lifespan=web.lifespan("sessions"),
    routes=[Route("/", visit), Route("/login", login, methods=["POST"]), Route("/logout", logout, methods=["POST"])],
)
