"""All events of a ring: changes of its members and links, and a conflict over this node's name."""

from typing import get_args

from clusterkit.base.event_queue import Lagged
from clusterkit.core.gossip.members import MemberEvent, RingChanged
from clusterkit.core.kernel.events import LinkDown, LinkUp
from clusterkit.errors import NameConflict

RingEvent = MemberEvent | RingChanged | LinkUp | LinkDown | NameConflict | Lagged
CALLBACK_EVENTS = tuple(kind for kind in get_args(RingEvent) if kind is not Lagged)
"""The types for ``ring.on``: only a stream can lag."""
