"""The current state of a node's actors, for `Node.inspect` and the watchdog.

The state is read without sending the actors a message, so this works for a hung actor too.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from clusterkit.core.kernel.mailbox import Inbox


@dataclass(frozen=True, slots=True)
class ActorInfo:
    """The state of one actor at one moment; its ``str`` is a line for a terminal.

    >>> info = ActorInfo(7, "accounts", "Account", depth=3, size=120, limit=1000, handler="withdraw", since=1.25)
    >>> print(info)
    #7    accounts             Account                 3/1000  withdraw for 1.25 s, 0 handled
    """

    serial: int
    name: str | None
    kind: str
    """The name of its class."""

    depth: int
    """Messages in its mailbox, without the calls that have timed out."""

    size: int
    """The total bytes of the queued messages from other nodes. Local messages are not serialized and do not count."""

    limit: int
    """The maximum number of messages in its mailbox."""

    handler: str | None = None
    """The running handler or callback; None for an idle actor."""

    since: float | None = None
    """Seconds since the handler or callback started."""

    beside: int = 0
    """The number of concurrent handlers and deferred replies that are running."""

    handled: int = 0
    """The number of messages passed to its handlers."""

    suspended: bool = False
    watchers: int = 0
    """The number of monitors on it and links to it."""

    age: float = 0.0
    """Seconds since it was started."""

    def __str__(self) -> str:
        notes = [
            "suspended" if self.suspended else "",
            f"{self.handler} for {self.since:.2f} s" if self.handler is not None and self.since is not None else "idle",
            f"{self.beside} concurrent" if self.beside else "",
            f"{self.handled:,} handled",
            f"watched by {self.watchers}" if self.watchers else "",
        ]
        waiting = f"{self.depth}/{self.limit}"
        head = f"#{self.serial:<4} {self.name or '-':<20} {self.kind:<20} {waiting:>9}"
        return f"{head}  {', '.join(filter(None, notes))}"


@dataclass(frozen=True, slots=True)
class ClassInfo:
    """The actors of one class: their number, and the messages in their mailboxes."""

    actors: int
    depth: int
    fullest: float
    """The longest queue, as a fraction of its mailbox's limit."""


def inspect_mailboxes(mailboxes: Iterable[Inbox]) -> ClassInfo:
    """Summarize the mailboxes of one class in O(n). There must be at least one."""
    boxes = list(mailboxes)
    depths = list(map(len, boxes))
    longest = max(depths)
    return ClassInfo(len(boxes), sum(depths), longest / boxes[depths.index(longest)].limit)
