"""Reports that an actor has exited, with a log line, an `ActorStopped` event and a counter.

A crash is logged immediately, because ``terminate`` runs next and may hang. The event is reported after the
supervisor has acted, because only then is it known whether the actor is restarted.
"""

import asyncio
import logging
from typing import TYPE_CHECKING

from clusterkit.actors.signals import reason_text
from clusterkit.core.foreign_errors import printable
from clusterkit.core.text import one_line
from clusterkit.kernel.events import ActorStopped

if TYPE_CHECKING:
    from clusterkit.actors.process import Process

logger = logging.getLogger("clusterkit.actors")

ENDS_ALL = (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt, SystemExit)
"""Exceptions that abort a task or the whole program. Any other exception fails only one call or one actor."""


def advice(process: "Process") -> str:
    """Return a hint to append to a log line if the actor has no supervisor, otherwise an empty string."""
    is_alone = process.parent is None and not process.kernel.links.leaving
    return "; it will not be restarted because it has no Supervisor" if is_alone else ""


def log_fields(process: "Process") -> dict[str, str]:
    """Return the ``extra`` of a record about an actor's failure."""
    return {"actor": process.mailbox.shown, "actor_class": type(process.actor).__name__}


def log_crash(process: "Process", error: BaseException) -> None:
    """Log the crash of an actor, with the traceback."""
    if not has_started(process):
        return  # the caller of `Node.start` gets the error
    text = "actor %s (%s) of %s crashed: %s%s"
    who = process.mailbox.shown, type(process.actor).__name__, process.kernel.id.name
    process.handlers.context_of(error).run(
        logger.error,
        text,
        *who,
        one_line(reason_text(error)),
        advice(process),
        exc_info=printable(error),
        extra=log_fields(process),
    )


def report_end(process: "Process", reason: str, error: BaseException | None, *, restarted: bool) -> None:
    """Report `ActorStopped`, and count the crash of an actor that is not restarted."""
    kernel, kind = process.kernel, type(process.actor).__name__
    fault = process.fault or (reason if error is not None and has_started(process) else "")
    if fault and not restarted and not kernel.links.leaving:
        kernel.counters["crashes"] += 1
        if process.parent is not None:
            text = "actor %s (%s) of %s is not restarted by its supervisor %s: %s"
            logger.warning(
                text, process.mailbox.shown, kind, kernel.id.name, process.parent.mailbox.shown, one_line(fault)
            )
    box = process.mailbox
    kernel.events.notify(ActorStopped(box.name, box.serial, kind, reason, error, restarted, fault))


def has_started(process: "Process") -> bool:
    """Whether the ``init`` of an actor succeeded."""
    started = process.started
    return started.done() and not started.cancelled() and started.exception() is None
