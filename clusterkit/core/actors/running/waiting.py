"""Waits of a handler for another actor: for its start, its exit or its name. The deadlock detector sees them."""

from collections.abc import Iterator
from math import inf

from clusterkit.base.contexts import contextmanager
from clusterkit.core.actors.running.process import Process
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import current_turn, inherited


@contextmanager
def waiting_for(process: Process) -> Iterator[None]:
    """Record in the deadlock detector that the running handler waits for an actor to start or exit."""
    deadlocks = process.kernel.deadlocks
    _, chain = inherited(inf)
    turns = chain[-1:] if chain else ()
    for turn in turns:
        deadlocks.note_wait(turn, process.mailbox, inf)
    try:
        yield
    finally:
        for turn in turns:
            deadlocks.note_wait(turn, process.mailbox, 0.0)


async def wait_for_name(kernel: Kernel, name: str) -> None:
    """Wait up to `Config.call_timeout` for ``name`` to become free, if the actor with that name is about to exit.

    This function waits in two cases: if that actor has failed to start, or if that actor is a leftover (`_is_leftover`)
    and the caller is the ``init`` or ``handle_continue`` of another actor.
    """
    former = inbox.holder if (inbox := kernel.find(name)) is not None else None
    if isinstance(former, Process):
        # Other handlers must not wait for a leftover, because it may be waiting for them.
        is_starting = (turn := current_turn()) is not None and turn.handler in ("init", "handle_continue")
        if former.has_failed_to_start or (is_starting and _is_leftover(former)):
            with waiting_for(former):
                await former.join(kernel.config.call_timeout)


def _is_leftover(process: Process) -> bool:
    """Return whether an actor is about to exit because a linked actor, its owner or its supervisor has ended."""
    if (parent := process.parent) is None or process.is_stopped_by_link:
        return process.is_stopped_by_link
    return bool(parent.exit_reason) or parent.is_stopping_owned or parent.has_failed_to_start or _is_leftover(parent)
