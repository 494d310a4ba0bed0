"""`EtcdGateway`: sends requests to etcd's JSON gateway, with TLS, authentication and failover between endpoints.

A request that gets no answer or arrives during an election is sent again, so it must be safe to repeat. A temporary
fault raises `NoQuorum`. A fault that needs an operator raises `ConfigError` or `StateError`. A wrong password, a
missing permission or an untrusted certificate raises `ConfigError` immediately. The password never appears in errors,
logs or ``repr``.

Reference: https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/
"""

import asyncio
import json
import sys
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import httpx

from clusterkit.base.redaction import SecretText, clear_variables
from clusterkit.base.text import one_line
from clusterkit.config import Config
from clusterkit.core.transport.https import client_context
from clusterkit.errors import ClusterError, ConfigError, NoQuorum, StateError
from clusterkit.runtime import now
from clusterkit.services.locks.etcd_transport import LOST, EtcdTransport

_PAUSE = 0.1  # seconds between two rounds through the endpoints
_HEADERS = {"Grpc-Metadata-hasleader": "true"}  # a member without a leader refuses instead of waiting for one
_LOG_IN_AGAIN = ("invalid auth token", "revision of auth store is old", "user name is empty")
_NO_CERTIFICATE = ("ALERT_BAD_CERTIFICATE", "ALERT_CERTIFICATE", "ALERT_UNKNOWN_CA", "ALERT_UNSUPPORTED_CERTIFICATE")


class _Busy(NoQuorum):
    """The endpoint is running but cannot serve the request now, for example during an election."""


class _Expired(_Busy):
    """The endpoint no longer accepts the authentication token."""


class _NoUsers(ConfigError):
    """Authentication is not enabled in this etcd."""


class _ProxyLogin(ConfigError):
    """A proxy in front of the etcd asks for the password itself."""


class EtcdGateway:
    """The connections to one etcd. The constructor reads certificates, which blocks and may raise `ConfigError`."""

    def __init__(self, config: Config) -> None:
        self.endpoints = str(config.etcd).split(",")
        self._config = config
        # Short enough that a session renewal (a quarter of the lease) or any other operation can try a second endpoint.
        self._attempt_timeout = min(config.lock_lease * 0.22, config.call_timeout * 0.4)
        public = httpx.create_ssl_context(trust_env=False) if "https://" in config.etcd and not config.etcd_ca else None
        tls = client_context("etcd", config.etcd_ca, config.etcd_cert, config.etcd_key, public)
        # `post_to` limits the time of a request.
        self._http = httpx.AsyncClient(transport=EtcdTransport(tls), timeout=None, trust_env=False)  # noqa: S113
        self._current = 0
        self._authorization: str | None = None
        self._logging_in = asyncio.Lock()

    @property
    def endpoint(self) -> str:
        """The endpoint that is tried first: the one that answered last."""
        return self.endpoints[self._current]

    def skip(self, endpoint: str) -> None:
        """Make the next endpoint the first choice, if ``endpoint`` is still the first choice."""
        if endpoint == self.endpoint:
            self._current = (self._current + 1) % len(self.endpoints)

    async def post(self, method: str, body: Mapping[str, Any]) -> Any:
        """Send a request to each endpoint in turn, and return the first successful answer.

        While an endpoint is busy, for example with an election, the round is repeated within `Config.call_timeout`. If
        no endpoint can be connected to, this raises `NoQuorum` without waiting for etcd to restart.
        """
        deadline = now() + self._config.call_timeout - self._attempt_timeout
        while True:
            faults: list[ClusterError] = []
            for endpoint in self.endpoints[self._current :] + self.endpoints[: self._current]:
                try:
                    answer = await self.post_to(endpoint, method, body)
                except (NoQuorum, ConfigError) as fault:
                    faults.append(fault)
                    self.skip(endpoint)
                else:
                    self._current = self.endpoints.index(endpoint)
                    return answer
            reasons = "; ".join(map(str, faults))
            if all(isinstance(fault, ConfigError) for fault in faults):
                raise ConfigError(reasons) from faults[-1]
            if now() >= deadline or not any(isinstance(fault, _Busy) for fault in faults):
                raise NoQuorum(reasons, executed="maybe") from faults[-1]
            await asyncio.sleep(_PAUSE)

    async def post_to(self, endpoint: str, method: str, body: Mapping[str, Any]) -> Any:
        """Send a request to one endpoint, logging in if necessary, and return its decoded JSON answer."""
        try:
            async with asyncio.timeout(self._attempt_timeout):
                authorization = await self._log_in(endpoint)
                try:
                    return await self._send(endpoint, method, body, authorization)
                except _Expired:
                    return await self._send(endpoint, method, body, await self._log_in(endpoint, authorization))
        except NoQuorum:
            raise
        except TimeoutError:
            raise _Busy(f"etcd at {endpoint} does not answer within {self._attempt_timeout:.2g} s") from None

    async def _log_in(self, endpoint: str, expired: str | None = None) -> str:
        """Return the value of the Authorization header. Log in first if there is none yet, or if it is ``expired``.

        The value is empty if no user is configured, or if this etcd has no authentication.
        """
        user, password = self._config.etcd_user, SecretText(self._config.etcd_password)
        if not user:
            return ""
        async with self._logging_in:
            if self._authorization is None or self._authorization == expired:
                try:
                    answer = await self._send(endpoint, "auth/authenticate", {"name": user, "password": password}, "")
                    self._authorization = SecretText(answer["token"])
                except _NoUsers:
                    self._authorization = ""
                except _ProxyLogin:
                    self._authorization = SecretText(f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}")
            return self._authorization

    async def _send(self, endpoint: str, method: str, body: Mapping[str, Any], authorization: str) -> Any:
        headers = _HEADERS | ({"Authorization": authorization} if authorization else {})
        handled = sys.exception()
        try:
            response = await self._http.post(f"{endpoint}/v3/{method}", content=json.dumps(body), headers=headers)
        except BaseException as error:
            clear_variables(error, handled)  # the frames of httpx hold the request
            if isinstance(error, (*LOST, httpx.HTTPError, httpx.InvalidURL)):
                raise _connection_fault(endpoint, error) from error
            raise
        text: str = SecretText(response.text)  # an error page may repeat the request
        with suppress(ValueError):
            if isinstance(answer := json.loads(text), dict):
                if response.is_success and "header" in answer:
                    return answer
                text = str(answer.get("message") or answer.get("error") or text)
        raise self._refusal(endpoint, method, response.status_code, text)

    def _refusal(self, endpoint: str, method: str, status: int, text: str) -> ClusterError:
        """Return the exception to raise for an error response with this HTTP ``status`` and ``text``.

        The text is examined first, because etcd's status codes say less and differ between releases.
        """
        if not text.startswith("etcdserver: "):  # the error page of a proxy may repeat the request
            for secret in filter(None, (self._config.etcd_password, self._authorization)):
                text = text.replace(secret, "***")
        message = f"etcd at {endpoint} refuses {method}: {status} {one_line(text):.200}"

        # The reasons that etcd names in its message.
        if self._config.etcd_user and any(reason in text for reason in _LOG_IN_AGAIN):
            return _Expired(message)
        if "database space exceeded" in text:
            return StateError(f"{message}; compact and defragment it, then run `etcdctl alarm disarm`")
        if "lease not found" in text:
            return NoQuorum(message)
        if "permission denied" in text:
            return ConfigError(f"{message}; the user needs readwrite permission for the prefix /clusterkit/")
        if "authentication is not enabled" in text:
            return _NoUsers(message)
        if "authentication failed" in text or "user name is empty" in text:
            return ConfigError(f"{message}; check etcd_user and etcd_password")

        # For any other answer, such as a proxy's, only the status code is left.
        if status == httpx.codes.UNAUTHORIZED:
            return _ProxyLogin(f"{message}; check etcd_user and etcd_password")
        if status >= httpx.codes.INTERNAL_SERVER_ERROR or status in {408, 429, 499}:
            return _Busy(message)
        return ConfigError(
            f"{message}; the address must be a client URL of etcd 3.4 or later with its JSON gateway,"
            " for which a configuration file needs `enable-grpc-gateway: true`"
        )

    async def aclose(self) -> None:
        """Close the connections."""
        await self._http.aclose()


def _connection_fault(endpoint: str, error: Exception) -> ClusterError:
    text = one_line(str(error))
    if "CERTIFICATE_VERIFY_FAILED" in text:
        return ConfigError(f"the certificate of etcd at {endpoint} is not trusted: {text}; set etcd_ca to its CA")
    if any(alert in text for alert in _NO_CERTIFICATE):
        return ConfigError(
            f"etcd at {endpoint} requires a client certificate that it trusts: set etcd_cert and etcd_key"
        )
    if isinstance(error, httpx.InvalidURL) or "WRONG_VERSION_NUMBER" in text:
        return ConfigError(f"cannot connect to etcd at {endpoint}: {text}; check the address and its scheme")
    if not text and endpoint.startswith("https://"):
        text = "it closed the connection; check that it uses TLS, and whether it needs etcd_cert"
    return NoQuorum(f"etcd at {endpoint} does not answer: {text or type(error).__name__}")
