"""An admin client that outlives its connections, for the dashboard and for the commands that follow a node."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypedDict

from clusterkit.base.identity import format_host_port
from clusterkit.config import Config
from clusterkit.core.transport.racing import connect_first
from clusterkit.core.transport.tls import TLS
from clusterkit.errors import ClusterError, NodeDown
from clusterkit.node.admin.client import AdminClient


class ClientOptions(TypedDict, total=False):
    """The arguments of an `AdminClient` that have a default."""

    tls: TLS | None
    expect: str | None
    config: Config


class Candidate(ClientOptions):
    """The arguments of an `AdminClient` for one node."""

    host: str
    port: int
    cookie: Any
    """A cookie, or the keys that `clusterkit.core.wire.proof.prepare_cookies` has made of cookies."""


class _Dialled(NamedTuple):
    client: AdminClient
    candidate: Candidate

    def abort(self) -> None:
        """Do nothing: closing a client has to be awaited, so `ReconnectingClient.connect` does that."""


class ReconnectingClient:
    """Keeps at most one `AdminClient`. Its owner decides which nodes to try, and when a connection has failed."""

    def __init__(self) -> None:
        self.client: AdminClient | None = None
        self.candidate: Candidate | None = None
        """The arguments of the last client that connected."""
        self.failures: list[tuple[str, OSError | ClusterError]] = []
        """The addresses at which the last `connect` has failed, with their errors."""

    async def connect(self, candidates: Sequence[Candidate]) -> AdminClient:
        """Connect to the first node that answers, or raise the last error. The caller sets the timeout."""
        self.failures, opened = [], list[AdminClient]()
        await self.aclose()

        async def dial(*address: Any) -> _Dialled:
            for candidate in candidates:
                if (candidate["host"], candidate["port"]) == address:
                    try:
                        opened.append(await AdminClient(**candidate).__aenter__())
                        return _Dialled(opened[-1], candidate)
                    except (OSError, ClusterError) as error:
                        self.failures.append((format_host_port(*address), error))
            raise OSError  # `connect_first` goes on to the next address only after an `OSError`

        try:
            with suppress(OSError):
                addresses = dict.fromkeys((candidate["host"], candidate["port"]) for candidate in candidates)
                (self.client, self.candidate), _ = await connect_first(list(addresses), dial)
                return self.client
        finally:
            for client in opened:
                if client is not self.client:
                    await client.aclose(0.0)
        raise self.failures[-1][1] if self.failures else OSError("no address")

    async def call(self, command: str, *args: Any, timeout: float = 5.0) -> Any:
        """Send a request to the connected node. Raises its error, or a `CallError`."""
        if self.client is None:
            raise NodeDown("no member is connected", reason="unreachable")
        return await self.client.call(command, *args, timeout=timeout)

    async def aclose(self, timeout: float = 0.0) -> None:
        """Close the connection. The object can connect again, also on another event loop."""
        client, self.client = self.client, None
        if client is not None:
            await client.aclose(timeout)
