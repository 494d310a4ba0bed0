"""Messages of the runtime in ``handle_info``: `Down`, `Exit` and `TimerFired`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from clusterkit.core.foreign_errors import name_of, text_of

if TYPE_CHECKING:
    from clusterkit.actors.ref import Ref
    from clusterkit.kernel.monitors import Monitor

NORMAL, SHUTDOWN, KILLED = "normal", "shutdown", "killed"
_LONGEST = 1_024


@dataclass(frozen=True, slots=True)
class Down:
    """A monitored process has ended. It arrives once, after all messages of that process.

    ``reason`` is "normal", "shutdown", "killed", what `Stop` or ``node.stop`` said, the summary of
    an exception (``"ValueError: text"``), "noproc" when there was no such process, "noconnection"
    when its node is down, restarted or unknown. ``monitor`` is what `GenServer.monitor` returned.
    """

    ref: Ref[Any]
    reason: str
    monitor: Monitor | None = None


@dataclass(frozen=True, slots=True)
class Exit:
    """A linked process has ended, and this one traps exits; ``reason`` as in `Down`."""

    ref: Ref[Any]
    reason: str


@dataclass(frozen=True, slots=True)
class TimerFired:
    """The delay of `GenServer.send_after`, or a period of `GenServer.every`, has passed.

    >>> TimerFired("sweep")
    TimerFired(tag='sweep')
    """

    tag: object


class AlarmInfo(NamedTuple):
    """An alarm of an actor by key, as `GenServer.list_alarms` and `Actors.alarms` describe it."""

    at: datetime
    """When it is delivered next, in UTC."""
    period: float | None
    """The seconds between two times, if it repeats."""
    failures: int
    """How often its handler has failed since it was due."""


def reason_text(reason: object) -> str:
    """Return in one line why a process ended.

    >>> reason_text("boom"), reason_text(ValueError("no such account"))
    ('boom', 'ValueError: no such account')
    """
    if isinstance(reason, BaseException):
        said = text_of(reason)
        text = f"{name_of(reason)}: {said}" if said else name_of(reason)
    else:
        try:
            text = reason if isinstance(reason, str) else repr(reason)
        except BaseException:  # noqa: BLE001 - a foreign __repr__ may raise anything
            text = type(reason).__qualname__
    return text.encode("utf-8", "replace")[:_LONGEST].decode("utf-8", "ignore") or "unknown"
