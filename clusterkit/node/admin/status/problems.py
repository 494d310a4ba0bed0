"""The problems, thresholds and suggested commands of the rows of ``clusterkit status``."""

from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from clusterkit.errors import ConfigError
from clusterkit.node.admin.arguments import checked_wait, show


@dataclass(frozen=True, slots=True)
class Problem:
    """One line of a row. A ``harmless`` problem is a warning: it is printed, but does not change the exit code."""

    what: str
    """The actor, message or task that has the problem."""

    why: str
    count: int = 1
    """How many times it happened."""

    at: float | None = None
    """When it last happened, on the clock of `now`; None for an ongoing problem."""

    harmless: bool = False
    command: tuple[str, ...] = ()
    """The arguments of the ``clusterkit`` command to run next, unquoted. See `command_line`."""

    remedy: str = ""
    """What to do, in one line, if the usual remedy of the row does not fit. See `REMEDIES`."""


REMEDIES = {
    "members": "start these members; retire one with `clusterkit leave`, or `clusterkit remove NAME` if it is lost",
    "cluster": "start the other members, or correct this member's seeds",
    "database": "check that the database is running, and that these members can reach it and write to it",
    "certificates": "renew the certificates, and restart the members that do not reload them from files",
    "actors": "correct the error; its traceback is in that member's log",
    "dead letters": "start the actor or member that the messages are for, or correct their sender",
    "event loop": (
        "move blocking work to a thread with asyncio.to_thread, and long computations to another process;"
        " give a paused process more CPU or memory"
    ),
    "stores": "start the missing members; `clusterkit store recover` shows what else can be done",
}
"""What to do about a failing row, by its name."""
LOST_MEMBERS = "lost members"
"""The name of a row whose problems every member reports alike."""
LATE_ANSWER = "ask again; if it stays so, check whether that process is frozen, overloaded or cut off"
"""What to do if a member or a database has not answered in time."""
ENCRYPTION_MISMATCH = "requires encryption, and"
"""Part of the message of `EncryptionRequired`. Members report a broken link only as text."""
ALL_ENCRYPTED = "all links are encrypted"
ENCRYPTION_REQUIRED = f"{ALL_ENCRYPTED}, and that is required"


class Thresholds(NamedTuple):
    """The seconds after which a slow handler, lock, subscriber or job is reported."""

    handler: float | None = None
    """None means the handler's own timeout or `Config.call_timeout`, whichever is longer."""
    lock: float = 300.0
    subscriber: float = 30.0
    job: float = 300.0


def checked_thresholds(given: Any) -> Thresholds:
    """Read thresholds from a request. Unknown names are ignored, because a later release may add some."""
    if not isinstance(given, dict | None):
        raise ConfigError(f"thresholds is {show(given)}: it must be a map of names to seconds")
    known = [name for name in Thresholds._fields if name in (given or ())]
    return Thresholds(**{name: checked_wait((given or {})[name], name, inf) for name in known})


def positional(*values: str) -> tuple[str, ...]:
    """Return the positional arguments of a command, after ``--`` if any of them looks like an option.

    >>> positional("room"), positional("-room")
    (('room',), ('--', '-room'))
    """
    return ("--", *values) if any(value.startswith("-") for value in values) else values
