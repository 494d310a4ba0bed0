"""The HTTP server of ``clusterkit dashboard`` and ``clusterkit demo --dashboard``.

The token is the first segment of every path. A cookie would also be sent to every other server on this machine,
because browsers do not keep cookies apart by port.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from hmac import compare_digest

from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from clusterkit.base.contexts import asynccontextmanager
from clusterkit.base.identity import format_host_port, is_wildcard
from clusterkit.base.system.signals import wait_for_signal
from clusterkit.cli.ask.failure import ExitCode, Failure, starting
from clusterkit.cli.ask.output import print_answer
from clusterkit.cli.ask.request import Target, ask
from clusterkit.cli.ask.session import client_of
from clusterkit.cli.ask.settings import Format, Settings
from clusterkit.cli.run.http import HttpServer
from clusterkit.dashboard.access import Access
from clusterkit.dashboard.cluster import StatusSettings
from clusterkit.dashboard.connection import Dialer, RemoteConnection
from clusterkit.dashboard.server import HEADERS, Dashboard
from clusterkit.errors import NodeDown
from clusterkit.node.admin.reconnecting import Candidate
from clusterkit.runtime import Tasks, entropy

_TOKEN_SIZE = 16  # bytes
_FIND_MEMBERS = 5.0  # seconds between two readings of the members while no tab is open
_LOOPBACK = ("127.", "::1", "localhost")


def run_dashboard(settings: Settings, host: str, port: int, period: float, *, allow_changes: bool) -> int:
    """Check that the cluster answers, then serve its page until a signal. Raises `Failure`."""
    settings.speaks_json = settings.output == "json"  # not for every pipe: a service's log is read by people
    first = client_of(settings)
    find = first.pop("find", None)
    target = Target.of(first, settings.timeout)
    ring = ask(target, lambda session: session.call("ping"))["ring"]

    status = StatusSettings(settings.target_options(), period)

    async def candidates() -> list[Candidate]:
        try:
            return [first if find is None else await find()]
        except Failure as failure:
            raise NodeDown(failure.message, reason="unreachable") from failure

    async def serve() -> None:
        async with aclosing(Tasks("dashboard")) as tasks:
            signalled = tasks.spawn(wait_for_signal(), "signal")
            async with serving(candidates, host, port, status, allow_changes=allow_changes) as url:
                output: Format = "json" if settings.speaks_json else "table"
                found = {"url": url, "ring": ring, "allow_changes": allow_changes}
                print_answer(found, lambda _: _announcement(url, host, allow_changes), output)
                await signalled

    asyncio.run(serve())
    return ExitCode.OK


def _announcement(url: str, host: str, allow_changes: bool) -> str:
    mode = "Changes are allowed." if allow_changes else "The page is read-only; --allow-changes lifts that."
    lines = [url, f"{mode} Ctrl-C stops the dashboard."]
    if not host.startswith(_LOOPBACK):
        lines.append(
            "Other machines can connect, and HTTP does not encrypt the token or the data: prefer an SSH tunnel."
        )
    return "\n".join(lines)


@asynccontextmanager
async def serving(
    find: Dialer, host: str, port: int, status: StatusSettings, *, allow_changes: bool
) -> AsyncIterator[str]:
    """Serve a dashboard, and yield its URL. Raises `Failure` if the port cannot be used."""

    async def anyone(_request: object) -> bool:
        return True

    async def follow_members() -> None:
        while True:
            await asyncio.sleep(_FIND_MEMBERS)
            await dashboard.find_members()

    tasks = Tasks("dashboard")
    token = entropy(_TOKEN_SIZE).hex()
    dashboard = Dashboard(RemoteConnection(find), Access(anyone, allow_changes, [host]), status)
    server = HttpServer(_behind_token(dashboard, token), host, port)
    with starting():
        bound = await server.start()
    try:
        await dashboard.find_members()
        tasks.spawn(follow_members(), "members")
        yield f"http://{format_host_port('localhost' if is_wildcard(host) else host, bound)}/{token}/"
    finally:
        await tasks.aclose()
        await dashboard.aclose()  # answers the requests that are waiting for the cluster
        await server.stop(0.5)
        await server.aclose()
        await dashboard.aclose()


def _behind_token(app: ASGIApp, token: str) -> ASGIApp:
    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        given = scope["path"].removeprefix("/").partition("/")[0]
        if compare_digest(given.encode(errors="replace"), token.encode()):
            await app({**scope, "root_path": f"/{token}"}, receive, send)
        else:
            text = "The token is missing or wrong. Open the URL that the dashboard printed when it started."
            await PlainTextResponse(text, 403, HEADERS)(scope, receive, send)

    return guarded
