"""The errors at the start of an actor: an object that cannot run, and an ``init`` that fails."""

import asyncio
from typing import TYPE_CHECKING

from clusterkit.actors.gen_server import GenServer, Stop
from clusterkit.actors.signals import reason_text
from clusterkit.core.foreign_errors import printable
from clusterkit.errors import ServerDown, UsageError
from clusterkit.kernel.exceptions import ALWAYS_REMOTE

if TYPE_CHECKING:
    from clusterkit.actors.process import Process


def claim(actor: GenServer, process: "Process") -> None:
    """Bind an actor object to its process; raises `UsageError`."""
    if actor._clusterkit_process is not None:
        raise UsageError(f"this {type(actor).__name__} is already running: stop it first, or start a new object")
    try:
        actor._clusterkit_process = process
    except AttributeError as error:  # the class is frozen, or its slots lack the attribute
        raise UsageError(f"a {type(actor).__name__} cannot be an actor: {error}") from error


def init_error(error: BaseException) -> Exception:
    """Return the error that `Node.start` raises for a failed ``init``.

    `StopIteration` is wrapped because a future rejects it, and `SystemExit` because it must not reach the caller.
    """
    kind = type(error)  # `isinstance` could run user code through `__class__`
    if issubclass(kind, Stop):
        reason = reason_text(error.reason)  # type: ignore[attr-defined]
        return ServerDown(f"init stopped the actor: {reason}", executed="maybe")
    if issubclass(kind, Exception) and not issubclass(kind, ALWAYS_REMOTE):
        return error  # type: ignore[return-value]
    if issubclass(kind, asyncio.CancelledError):
        return RuntimeError("init was cancelled: the actor was stopped, or it awaited something that was cancelled")
    return RuntimeError(f"init raised {printable(error)!r}")
