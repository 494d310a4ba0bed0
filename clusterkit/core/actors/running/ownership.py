"""The actors that were started with ``owner=``. They stop between their owner's ``terminate`` and its exit.

A supervisor's children stop before its ``terminate``, so children and owned actors are kept apart, and a supervisor can
have both. No deadline applies to owned actors until their owner has finished. From then on, the deadline of the owner's
stop covers them too.
"""

from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.running.process import Process
from clusterkit.core.actors.running.stop_policy import (
    OVERTIME,
    OWNED,
    OWNED_AFTER_KILL,
    OWNED_OVERTIME_AFTER_KILL,
    Phase,
)
from clusterkit.core.actors.running.stopping import stop_in_order
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ArgumentError, UsageError
from clusterkit.runtime import now


def check_owner(owner: GenServer, kernel: Kernel) -> Process:
    """Return the process of an owner. Raises `UsageError` unless it can own another actor on this kernel now."""
    if not isinstance(owner, GenServer):
        raise ArgumentError(f"owner= takes the object of an actor on this node, such as self, not {owner!r}")
    process, kind = owner._clusterkit_process, type(owner).__name__  # noqa: SLF001 - the runtime's own mark
    if not isinstance(process, Process) or process.is_stopping_owned:
        raise UsageError(f"the owner, a {kind}, is not started or has stopped: only a running actor can own others")
    if process.kernel is not kernel:
        raise UsageError(
            f"the owner, a {kind}, runs on {process.kernel.id.name} and not on {kernel.id.name}: an actor can own"
            " others only on its own node, so use self.node.start"
        )
    if not process.can_own:
        raise UsageError(
            f"{kind} is an actor by key, which cannot be an owner, because what it owns could not move with its key."
            " Open the resource in init and close it in terminate, or run the other actor by key too"
        )
    return process


def adopt(owner: Process, process: Process) -> None:
    """Give an owner an actor that has just been spawned."""
    process.parent = owner
    process.is_owned = True
    owner.owned[process] = None
    owner.drain_owned = _drain_owned


def link_to_owner(owner: Process, process: Process) -> None:
    """Link a started actor to its owner.

    If the actor has exited already, tell the owner the real reason for the exit instead of "noproc".
    """
    if owner.exit_reason:
        return
    if process.exit_reason:
        owner.exited(process.ref.address, process.exit_reason)
    else:
        owner.watching.link(process.ref)


async def _drain_owned(owner: Process) -> None:
    """Drain and stop the actors of an owner, the newest first. Any that are left are killed when the owner exits."""
    parent = owner.parent
    if owner.phase is not Phase.KILLED:
        timeout, overtime = max(OWNED, owner.stop_ends_at - now()), OVERTIME
    elif parent is not None and (parent.phase is Phase.KILLED or parent.exit_reason):
        return  # a whole tree is killed, and its levels must not add up their times
    else:
        timeout, overtime = OWNED_AFTER_KILL, OWNED_OVERTIME_AFTER_KILL
    for process in owner.owned:
        if not process.started.done():
            process.kill()  # after one error, ``gather`` lets the other starts continue
    limit = f"{timeout:g} s (the time left after its owner {owner.mailbox.shown} has stopped)"
    await stop_in_order(lambda: list(owner.owned), now() + timeout, limit, overtime)
