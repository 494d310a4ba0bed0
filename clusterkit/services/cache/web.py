"""Caches over HTTP: an ASGI app that reads from `CacheGroup`s. It needs the extra ``web``.

The routes are ``GET /api/<group>?key=<key>``, ``GET /api?key=<key>`` if there is a single group, and
``GET /_geecache/<group>/<key>`` for geecache clients. HEAD works too. `cache_app` lists the statuses.

Rules: group and key are parsed from the raw path and query, so an escaped slash is part of a name. Ambiguous requests
are refused. An error response is a small JSON object without internal details, which go to the log.
"""

import asyncio
import json
import logging
import re
from collections.abc import Mapping
from http import HTTPStatus
from math import inf
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from clusterkit.base.checks import Duration, check_seconds
from clusterkit.core.values.payload import encode
from clusterkit.core.values.records import serving
from clusterkit.core.values.typed import check_served
from clusterkit.errors import (
    CallError,
    CallTimeout,
    ClusterError,
    ConfigError,
    LoadFailed,
    UnknownKey,
    UnsupportedPayload,
    UsageError,
)
from clusterkit.services.cache.group import SERVED_GROUP, CacheGroup

try:
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.types import Receive, Scope, Send
    from starlette.websockets import WebSocketClose
except ModuleNotFoundError as error:
    missing = str(error.name).partition(".")[0]
    raise ModuleNotFoundError(f"cache_app needs {missing}: pip install starlette", name=missing) from error

logger = logging.getLogger("clusterkit.cache")

_METHODS = ("GET", "HEAD")
_MAX_MESSAGE = 300  # characters of an error message
_BAD_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_JSON_SCALARS = (str, int, float, bool, type(None))


def cache_app(*groups: CacheGroup, timeout: Duration = 5.0) -> Starlette:
    """Return an ASGI app that serves these groups; it can be mounted under any prefix.

    A request waits ``timeout`` seconds for its value. The app does not close the groups; once they are closed, it
    answers 503. Raises `ConfigError` without groups, or if two have the same name.

    Besides ``/api/<group>?key=<key>``, it serves ``/_geecache/<group>/<key>``, the URL format of geecache, a cache
    written in Go. There a ``+`` stays a ``+``, so write a space as ``%20``. Keys such as ``.`` and ``..``, and keys
    with line breaks, work only in a query.

    The content type of a response depends on the value:

    - ``bytes`` are ``application/octet-stream``, and a ``str`` is ``text/plain; charset=utf-8``.
    - A value that JSON can represent exactly is ``application/json``. A tuple becomes a list, and integers over 2^53
      are written in full.
    - Any other value, such as one that contains bytes, datetimes or NaN, is ``application/msgpack``, encoded like the
      payloads of docs/contributing/wire.md.

    Fields that pydantic's ``exclude`` or ``exclude_if`` hides are left out, even if the group has no ``type``.

    With status 200, the ``X-Cache`` header is ``hit`` (cached on this node), ``peer`` (cached on another node) or
    ``load`` (loaded from the source). An error response is a JSON object with ``code`` and ``message``:

    - 400 ``bad-key``: the key is missing, repeated or too long, or has invalid escapes or invalid UTF-8.
    - 404 ``unknown-key``, ``unknown-group``, ``unknown-path``: the key, cache group or path does not exist.
    - 405 ``method``: the method is not GET or HEAD.
    - 500 ``fault``: an internal error occurred, and was logged.
    - 502 ``load-failed``, ``bad-value``: the loader failed, or its value cannot be sent. The error is logged, and never
      sent to the client.
    - 503 ``closing``, ``unavailable``: this node is closing, or no owner could answer. With ``clusterkit cache serve
      --no-own``, check the spelling of ``--group``.
    - 504 ``timeout``: no value arrived within ``timeout``. A load that has begun continues.
    """
    by_name = {group.name: group for group in groups}
    if not groups:
        raise ConfigError("cache_app needs at least one CacheGroup")
    if len(by_name) < len(groups):
        raise ConfigError(f"several groups have the same name: {', '.join(group.name for group in groups)}")
    for group in groups:
        check_served(group._value_type)  # noqa: SLF001
    timeout = check_seconds("timeout", timeout)
    app = Starlette()
    app.router.redirect_slashes = False
    # Ordinary routes match the unescaped path, which would lose the escaped slashes of a key.
    app.router.default = _Front(by_name, timeout)
    return app


class _HttpError(Exception):
    """Raised to answer a request with an HTTP error."""

    def __init__(self, status: HTTPStatus, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code

    def response(self) -> Response:
        body = json.dumps({"code": self.code, "message": str(self)}, ensure_ascii=False).encode()
        headers = {"Allow": ", ".join(_METHODS)} if self.status is HTTPStatus.METHOD_NOT_ALLOWED else None
        return Response(body, self.status, headers, "application/json")


def _closing() -> _HttpError:
    return _HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "closing", "this node is closing: ask another one")


class _Front:
    """Answers all requests of the app."""

    def __init__(self, groups: Mapping[str, CacheGroup], timeout: float) -> None:
        self._groups = groups
        self._timeout = timeout

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await WebSocketClose()(scope, receive, send)
            return
        response = await self._answer(scope)
        await response(scope, receive, send)

    async def _answer(self, scope: Scope) -> Response:
        try:
            group, key = self._read(scope)
            return await self._fetch(group, key)
        except _HttpError as error:
            return error.response()
        except asyncio.CancelledError:  # a closing server cancels its requests: answer them
            return _closing().response()
        except Exception:
            logger.exception("unexpected error in cache_app")
            return _HttpError(
                HTTPStatus.INTERNAL_SERVER_ERROR, "fault", "internal error; see the log of the server"
            ).response()

    def _read(self, scope: Scope) -> tuple[CacheGroup, str]:
        """Return the group and the key of a request."""
        match _steps(scope):
            case [b"api"]:
                name, keys = None, _keys_in_query(scope)
            case [b"api", step]:
                name, keys = _text(step, "the group"), _keys_in_query(scope)
            case [b"_geecache", step, *rest]:
                name, keys = _text(step, "the group"), [b"/".join(rest)]
            case _:
                where = "/api/<group>?key=<key> or /_geecache/<group>/<key>"
                raise _HttpError(HTTPStatus.NOT_FOUND, "unknown-path", f"unknown path: use {where}")
        if scope["method"] not in _METHODS:
            raise _HttpError(HTTPStatus.METHOD_NOT_ALLOWED, "method", "use GET or HEAD")
        group = self._group(name)
        if len(keys) > 1:
            raise _HttpError(HTTPStatus.BAD_REQUEST, "bad-key", "several keys: ask for one at a time")
        if not any(keys):
            raise _HttpError(HTTPStatus.BAD_REQUEST, "bad-key", "the key is missing")
        return group, _text(keys[0], "the key")

    def _group(self, name: str | None) -> CacheGroup:
        if name is None and len(self._groups) > 1:
            raise _HttpError(
                HTTPStatus.NOT_FOUND, "unknown-group", "there are several groups: use /api/<group>?key=<key>"
            )
        group = next(iter(self._groups.values())) if name is None else self._groups.get(name)
        if group is None:
            raise _HttpError(HTTPStatus.NOT_FOUND, "unknown-group", "unknown group")
        return group

    async def _fetch(self, group: CacheGroup, key: str) -> Response:
        token = SERVED_GROUP.set(group)
        try:
            fetched = await group.fetch(key, timeout=self._timeout)
            value_type = group._value_type  # noqa: SLF001
            body, kind = _represent(fetched.value if value_type is None else value_type.for_http(fetched.value))
        except ClusterError as error:
            raise _refusal(error, group.name) from error
        finally:
            SERVED_GROUP.reset(token)
        return Response(body, headers={"X-Cache": fetched.source, "Content-Type": kind})


def _refusal(error: ClusterError, group: str) -> _HttpError:
    """Return the HTTP error for a failure. The loader's own message goes to the log only."""
    match error:
        case UnknownKey():
            return _HttpError(HTTPStatus.NOT_FOUND, "unknown-key", f"group {group} has no such key")
        case ConfigError():
            return _HttpError(HTTPStatus.BAD_REQUEST, "bad-key", str(error))
        case CallTimeout():
            return _HttpError(HTTPStatus.GATEWAY_TIMEOUT, "timeout", "the value did not arrive in time")
        case UsageError():
            return _closing()
    logger.warning("group %s: a request over HTTP failed: %s: %s", group, type(error).__name__, error)
    match error:
        case LoadFailed(__cause__=UnsupportedPayload() as why):
            return _HttpError(HTTPStatus.BAD_GATEWAY, "bad-value", str(why)[:_MAX_MESSAGE])
        case LoadFailed(__cause__=CallError()):
            return _HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "unavailable", "the owner of the key cannot be reached")
        case LoadFailed():
            return _HttpError(HTTPStatus.BAD_GATEWAY, "load-failed", f"the source of group {group} failed")
    return _HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "unavailable", "the cluster could not answer")


# -- requests


def _steps(scope: Scope) -> list[bytes]:
    """Return the parts of the raw path below the mount point. All but the first are still escaped."""
    raw: bytes = scope.get("raw_path") or quote(scope["path"]).encode()
    steps = raw.split(b"/")
    root = scope.get("root_path", "").rstrip("/").encode()
    mounted = (at for at in range(1, len(steps)) if unquote_to_bytes(b"/".join(steps[:at])) == root)
    first = next(mounted, 1)  # if there is none, a proxy has removed the prefix
    return [unquote_to_bytes(step) for step in steps[first : first + 1]] + steps[first + 1 :]


def _keys_in_query(scope: Scope) -> list[bytes]:
    pairs = (part.replace(b"+", b" ").partition(b"=") for part in scope["query_string"].split(b"&"))
    return [value for name, _, value in pairs if unquote_to_bytes(name) == b"key"]


def _text(raw: bytes, what: str) -> str:
    if _BAD_ESCAPE.search(raw):
        raise _HttpError(HTTPStatus.BAD_REQUEST, "bad-key", f"{what} has a % without two hex digits: write it as %25")
    try:
        return unquote_to_bytes(raw).decode()
    except UnicodeDecodeError:
        raise _HttpError(HTTPStatus.BAD_REQUEST, "bad-key", f"{what} is not UTF-8") from None


# -- responses


def _represent(value: Any) -> tuple[bytes, str]:
    """Return the body and content type of a value."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), "application/octet-stream"
    if isinstance(value, str):
        return value.encode(), "text/plain; charset=utf-8"
    if _is_json(value):
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(), "application/json"
    return serving(encode, value, "value"), "application/msgpack"


def _is_json(value: Any) -> bool:
    """Return whether JSON can carry the whole value without changing it."""
    if isinstance(value, dict):
        return all(isinstance(key, str) for key in value) and all(map(_is_json, value.values()))
    if isinstance(value, (list, tuple)):
        return all(map(_is_json, value))
    if isinstance(value, float):
        return -inf < value < inf
    return isinstance(value, _JSON_SCALARS)
