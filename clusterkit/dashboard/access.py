"""Decides whether a request is answered: its Host, the page that sent it, and the application's own check.

Plain HTTP behind a proxy is the hard case. The browser then sends no Sec-Fetch-Site, and the proxy usually changes
Host, so that the page's own Origin does not match Host. The page makes three kinds of request:

- Requests for data have no Origin, so they pass.
- Requests for scripts have an Origin. They pass anyway, because the scripts hold no data.
- Changes have an Origin too. They need a token, which only the page can read.

Comparing Origin and Host without their ports would avoid the token, but would trust every server on that host.
"""

import inspect
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from clusterkit.base.http_requests import host_name, is_own_host, is_own_origin

Check = Callable[[Request], Any]

_OTHER_SITE = "Requests from other sites are refused."


class AccessRefused(Exception):
    """The application's check has answered the request itself."""

    def __init__(self, response: Response) -> None:
        self.response = response


class Access:
    """The rules of one dashboard. `clusterkit.dashboard.app` explains the arguments."""

    def __init__(self, authorize: Check, allow_changes: bool | Check, hosts: Collection[str] | None) -> None:
        self._authorize = authorize
        self._allow_changes = allow_changes
        self._hosts = None if hosts is None else {host_name(host) or host for host in hosts}

    async def check(self, request: Request, is_token: Callable[[str], Awaitable[bool]]) -> None:
        """Raise `HTTPException` or `AccessRefused` unless the request may be answered."""
        if self._hosts is not None and not is_own_host(host_name(request.headers.get("host", "")), self._hosts):
            raise HTTPException(403, "The Host header does not name this dashboard.")
        is_plain = "sec-fetch-site" not in request.headers
        is_script = is_plain and request.method == "GET" and request.scope["path"].endswith(".js")
        token = request.headers.get("x-clusterkit-token", "") if is_plain and request.method == "POST" else ""
        needs_token = not (is_script or self._is_from_own_page(request))
        if needs_token and not token:
            raise HTTPException(403, _OTHER_SITE)
        verdict = await _run(self._authorize, request)
        if isinstance(verdict, Response):
            raise AccessRefused(verdict)
        if not verdict:
            raise HTTPException(403, "You are not authorized to see this dashboard.")
        if needs_token and not await is_token(token):  # last, because it asks the cluster
            raise HTTPException(403, _OTHER_SITE)

    async def may_change(self, request: Request) -> bool:
        """Return whether the sender of an authorized request may change the cluster."""
        if isinstance(self._allow_changes, bool):
            return self._allow_changes
        try:
            verdict = await _run(self._allow_changes, request)
        except HTTPException:
            return False
        return bool(verdict) and not isinstance(verdict, Response)

    def _is_from_own_page(self, request: Request) -> bool:
        """Return whether a request counts as coming from the dashboard's own page, or follows a link to it.

        The browser's Sec-Fetch-Site is trusted, which also works behind a proxy that rewrites Host. Otherwise Origin is
        used.
        """
        headers = request.headers
        follows_link = (
            request.method == "GET" and headers.get("sec-fetch-dest") == "document" and "origin" not in headers
        )
        return headers.get("sec-fetch-site") == "same-origin" or is_own_origin(headers) or follows_link


async def _run(check: Check, request: Request) -> Any:
    """Call a check. As in Starlette, a plain function runs in a thread, because it may query a database."""
    verdict = check(request) if inspect.iscoroutinefunction(check) else await run_in_threadpool(check, request)
    return await verdict if inspect.isawaitable(verdict) else verdict
