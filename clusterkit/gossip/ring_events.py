"""All events of a ring: changes of its members and links, and a conflict over this node's name."""

from typing import get_args

from clusterkit.core.event_queue import Lagged
from clusterkit.errors import NameConflict
from clusterkit.gossip.members import MemberEvent, RingChanged
from clusterkit.kernel.events import LinkDown, LinkUp

RingEvent = MemberEvent | RingChanged | LinkUp | LinkDown | NameConflict | Lagged
CALLBACK_EVENTS = tuple(kind for kind in get_args(RingEvent) if kind is not Lagged)
"""The types for ``ring.on``: only a stream can lag."""
