"""The law of casts, and the rules by which a full mailbox admits a message. This module is pure.

**The law.** While both nodes and the actor stay up, a cast to a rejecting or blocking mailbox that has returned is
handled once, in order. A cast that the mailbox cannot take raises instead. The same holds for info messages.

**The bound.** The mailbox holds at most its ``bytes``, plus about one outbox for each node that sends to it. A node
that has found the mailbox's node down may add a second outbox: it queues casts for a restart, and cannot tell a death
from a network split.

A remote cast returns when it is in the outbox, before the mailbox could refuse it. So these two kinds of mailbox accept
what is under way as an *excess* over their limits, and the senders are stopped instead. An excess can take long to
drain. Meanwhile the senders that wait for a blocking mailbox take turns, in *steps* of one message.

`clusterkit.core.kernel.mailbox` applies these rules to its queue. `clusterkit.core.kernel.flow.receiver` stops the
senders of a rejecting mailbox, and `clusterkit.core.kernel.flow.pushback` paces the senders of a blocking one.
"""

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import NamedTuple


class Policy(Enum):
    """The kinds of mailbox."""

    REJECTING = "reject"
    BLOCKING = "block"
    DROPPING = "drop"


class Rule(Enum):
    """The ways in which a full mailbox treats a message."""

    EXCEED = "exceed"  # take it, within the allowance of its node
    EXCEED_SHARED = "exceed shared"  # take it, within one outbox for all nodes
    WAIT = "wait"  # its sender waits for room, or for a step
    LET_RUN = "let run"  # its sender waits in line while the actor keeps making room
    REFUSE = "refuse"


# Most casts of a flood exceed the limit, and looking up an enum member costs 100 ns.
_BLOCKING, _DROPPING, EXCEED = Policy.BLOCKING, Policy.DROPPING, Rule.EXCEED


def rule_for(policy: Policy, *, is_local: bool, has_returned: bool) -> Rule:
    """Return the rule for a message to a full mailbox.

    ``has_returned`` means that the sender has continued, as after a remote cast or any cast to an actor by key.
    """
    if policy is _DROPPING:
        return Rule.REFUSE
    if policy is _BLOCKING and is_local:
        return Rule.WAIT
    if has_returned:
        return EXCEED
    if policy is _BLOCKING:
        return Rule.EXCEED_SHARED
    return Rule.LET_RUN if is_local else Rule.REFUSE


class Load(NamedTuple):
    """A number of messages, and their bytes. As the excess of a mailbox, a negative number is its room."""

    messages: int = 0
    size: int = 0


OUTBOX = Load(32_768, 16 << 20)  # by default
_OUTBOXES = 4  # for each node; only a sender with a far larger outbox gets this far


def is_beyond_bytes(excess: Load) -> bool:
    """Return whether a mailbox has reached its limit of bytes.

    Such a mailbox admits no further excess, not even the casts that already wait for an outbox or a step.
    """
    return excess.size >= 0


def takes_anyway(excess: Load) -> bool:
    """Return whether the excess has room for a message under `Rule.EXCEED_SHARED`.

    The same limit applies to the messages that a starting node has kept for their actor.
    """
    return excess.messages < OUTBOX.messages and excess.size < OUTBOX.size


def may_queue_offline(sent: Load, confirmed: Load, outbox: Load, *, is_down: bool) -> bool:
    """Return whether a cast that would wait for a blocking mailbox may enter the outbox of a disconnected link.

    ``sent`` counts the casts beyond the windows, and ``confirmed`` those after which the mailbox has had room again.
    All outages count together, so that a link which often breaks keeps the bound.
    """
    outboxes = 2 if is_down else 1
    ahead = Load(sent.messages - confirmed.messages, sent.size - confirmed.size)
    return ahead.messages <= outboxes * outbox.messages and ahead.size <= outboxes * outbox.size


class Admission:
    """The nodes that have exceeded one mailbox, and the senders that wait for a step."""

    def __init__(self, policy: Policy) -> None:
        self.steps: dict[object, Callable[[], None]] = {}  # by sender, in order of arrival; each lets one message in
        self.policy = policy
        self._nodes: set[str] = set()  # those that have added to an excess
        self._invited: set[str] = set()  # the nodes whose large messages have got their step, and not used it yet
        self._has_stepped = False  # the last place that was freed has let a message in

    def takes_cast(self, node: str, excess: Load, outbox: Load) -> bool:
        """Return whether `Rule.EXCEED` takes a cast of ``node``. ``outbox`` has the limits of our own outboxes."""
        self._nodes.add(node)
        outboxes = _OUTBOXES * len(self._nodes)
        if self.policy is _BLOCKING and excess.messages >= outboxes * max(outbox.messages, OUTBOX.messages):
            return False
        return excess.size < outboxes * max(outbox.size, OUTBOX.size)

    def takes_large(self, node: str) -> bool:
        """Return whether ``node`` may send a message in pieces to the full mailbox. A refused node asks again later."""
        if self.policy is not _BLOCKING:
            return True
        if node in self._invited:
            self._invited.remove(node)
            return True
        self.add_step(node, partial(self._invited.add, node))
        return False

    def add_step(self, sender: object, step: Callable[[], None]) -> None:
        """Let a sender wait for a step. If it is waiting already, it keeps its place."""
        self.steps[sender] = step

    def next_steps(self, excess: Load, *, is_empty: bool) -> list[Callable[[], None]]:
        """Return the callbacks of the waiting senders whose step is due, now that a message has left the mailbox.

        One message comes in for every two that leave. So an excess drains, but no sender has to wait until the whole
        excess has drained.
        """
        if is_empty:  # nothing else will leave
            return self.all_steps()
        is_full = excess.messages >= 0
        must_skip = is_beyond_bytes(excess) or (is_full and self._has_stepped)
        self._has_stepped = not must_skip
        if not (self._has_stepped and self.steps):
            return []
        return [self.steps.pop(next(iter(self.steps)))]

    def all_steps(self) -> list[Callable[[], None]]:
        """Remove and return all steps."""
        steps, self.steps = self.steps, {}
        return list(steps.values())
