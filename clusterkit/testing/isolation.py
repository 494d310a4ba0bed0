"""`isolated`: tests a single actor, called as another node would call it.

::

    async with isolated(Account("ada", 10)) as ref:
        assert await ref.call(Account.withdraw, 4) == 6

It needs no cluster, socket or port. Payloads are packed and unpacked on their way to the actor and back
(`clusterkit.testing.remote_payloads`), so a value that cannot be sent to another node fails here too. Works on a real
loop and in a simulation.
"""

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar

from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.ref import Ref
from clusterkit.config import Config
from clusterkit.core.identity import check_name
from clusterkit.errors import ConfigError, UsageError
from clusterkit.node import Node
from clusterkit.testing.isolated_keys import KeyLikeProcess, start_key
from clusterkit.testing.lock_service import LockService
from clusterkit.testing.remote_payloads import look_remote
from clusterkit.transport.base import Listener, Stream

A = TypeVar("A", bound=GenServer)
_ADDRESS = "isolated@127.0.0.1:7022"
_COOKIE = "the cookie of an isolated actor"


@contextlib.asynccontextmanager
async def isolated(
    actor: A, *, name: str | None = None, key: str | None = None, config: Config | None = None, **options: Any
) -> AsyncIterator[Ref[A]]:
    """Start an actor on a new node without a network, and stop both when the block exits.

    With a ``key``, it runs as it does under ``node.actors``, whose ``options`` may be passed too. Its state is saved in
    memory, and the reference reaches it again after it was idle or has crashed.

    Without a key, it runs once and nothing is saved. It still has alarms, a ``self.key``, which is ``name`` or "test",
    and the defaults of annotated fields that hold plain data. No other annotated class is constructed. Its
    ``self.node`` is not in a ring.

    Raises any error from the actor's ``init``.
    """
    if not isinstance(actor, GenServer):
        raise UsageError(f"isolated takes a GenServer object, not {actor!r:.80}")
    if options and key is None:
        raise ConfigError(f"isolated got {next(iter(options))}=, which is for actors by key: pass key= too")
    async with Node(_ADDRESS, cookie=_COOKIE, config=config, network=_Nowhere(), environ={}) as node:
        look_remote(node)
        LockService().attach(node)
        if key is not None:
            yield await start_key(node, actor, key, name=name, **options)
            return
        process = node.spawn(actor, name if name is None else check_name(name, "actor name"), make=KeyLikeProcess)
        await process.started
        yield process.ref


class _Nowhere:
    """A `clusterkit.transport.base.Network` without other nodes."""

    async def connect(self, host: str, port: int) -> Stream:
        raise ConnectionRefusedError(f"an isolated actor has no network: it cannot reach {host}:{port}")

    async def listen(self, host: str, port: int, accepted: Callable[[Stream], None]) -> Listener:  # noqa: ARG002
        return _Deaf(port)


class _Deaf:
    """A `clusterkit.transport.base.Listener` that never accepts a connection."""

    pauses = 0

    def __init__(self, port: int) -> None:
        self.port = port

    async def aclose(self) -> None:
        """Do nothing: no port was bound."""
