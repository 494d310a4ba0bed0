"""The events and effects of `Membership`."""

from collections.abc import Container
from dataclasses import dataclass

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.liveness.events import LinkLost as LinkLost  # noqa: PLC0414 - the detector's too
from clusterkit.core.gossip.liveness.events import LinkOpened as LinkOpened  # noqa: PLC0414 - the detector's too
from clusterkit.core.gossip.liveness.events import SignOfLife as SignOfLife  # noqa: PLC0414 - the detector's too
from clusterkit.core.gossip.liveness.events import Tick as Tick  # noqa: PLC0414 - the detector's too
from clusterkit.core.gossip.members import MemberEvent
from clusterkit.core.gossip.protocol.messages import RingMessage
from clusterkit.core.gossip.replication.frames import Full, MembershipVerdict

# -- events


@dataclass(frozen=True, slots=True)
class RingEntered:
    """The node entered a ring, as its only member for now. ``saved`` is the state of an earlier incarnation.

    With ``seeds``, the node counts as accepted only when a member confirms its incarnation. ``weight`` replaces any
    weight that the ring has for this node. ``former_weight`` counts only if the ring has none.
    """

    saved: Full | None = None
    seeds: bool = False
    weight: int | None = None
    former_weight: int = 1


@dataclass(frozen=True, slots=True)
class ConnectFailed:
    """A dial of a member's address failed; ``refused`` if that proves that the member is not there."""

    node: NodeId
    why: str
    refused: bool


@dataclass(frozen=True, slots=True)
class NameTaken:
    """A dialled member reports that another live process has this node's name."""


@dataclass(frozen=True, slots=True)
class GoodbyeReceived:
    """A node said goodbye: it ``left`` the ring, or only stopped."""

    name: str
    incarnation: int
    left: bool


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A message arrived from this incarnation of the node ``name``."""

    name: str
    incarnation: int
    message: RingMessage


@dataclass(frozen=True, slots=True)
class Insert:
    """The user inserts a node."""

    node: NodeId
    weight: int | None = None


@dataclass(frozen=True, slots=True)
class Remove:
    """The user removes a member."""

    name: str


@dataclass(frozen=True, slots=True)
class SetWeight:
    """The user sets the weight of a member."""

    name: str
    weight: int


@dataclass(frozen=True, slots=True)
class SetMetadata:
    """The user sets this node's metadata, a packed map."""

    meta: bytes


@dataclass(frozen=True, slots=True)
class SetReady:
    """The user, or a health check, says whether this node is ready."""

    ready: bool


@dataclass(frozen=True, slots=True)
class Leave:
    """The user leaves the ring."""


@dataclass(frozen=True, slots=True)
class RequestDigests:
    """The user waits until all members agree: ask each for its digests."""


Event = (
    RingEntered
    | LinkOpened
    | LinkLost
    | SignOfLife
    | ConnectFailed
    | NameTaken
    | GoodbyeReceived
    | MessageReceived
    | Insert
    | Remove
    | SetWeight
    | SetMetadata
    | SetReady
    | Leave
    | RequestDigests
    | Tick
)

# -- effects


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message on the link to that node."""

    name: str
    message: RingMessage


@dataclass(frozen=True, slots=True)
class KeepLink:
    """Keep a link to this member from now on, at this address."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class SetVerdict:
    """Tell a link whether its member is down: ``why``, or None if it is not."""

    name: str
    why: str | None


@dataclass(frozen=True, slots=True)
class CheckLink:
    """Test the link to a member that answered only an indirect probe: a firewall may have forgotten the connection."""

    name: str


@dataclass(frozen=True, slots=True)
class DialNow:
    """Dial this member now: another member is reachable again, so a network split may have healed."""

    name: str


@dataclass(frozen=True, slots=True)
class EndLink:
    """Close the link to a node that is no longer a member. ``gone`` is true if it has said goodbye itself."""

    name: str
    gone: bool


@dataclass(frozen=True, slots=True)
class Notify:
    """Notify the users."""

    event: MemberEvent


@dataclass(frozen=True, slots=True)
class Accepted:
    """A member has accepted this node."""

    name: str


@dataclass(frozen=True, slots=True)
class StartAgain:
    """Start again with an incarnation above ``after``, because a later incarnation of this name is known."""

    after: int


@dataclass(frozen=True, slots=True)
class Stopped:
    """This incarnation is no longer a member: it was removed, or superseded by a later incarnation."""

    verdict: MembershipVerdict
    is_automatic: bool = False
    """Whether it was removed for being down too long, and not by an operator."""


@dataclass(frozen=True, slots=True)
class ReasonChanged:
    """A member is still down, but for another reason. The node's own services are notified; users get no event."""

    name: str


@dataclass(frozen=True, slots=True)
class JoinAgain:
    """Join again through the member ``name``, which has invited this node after its removal."""

    name: str


@dataclass(frozen=True, slots=True)
class LeaveAcknowledged:
    """All live members have acknowledged that this node leaves."""


Effect = (
    Send
    | KeepLink
    | SetVerdict
    | CheckLink
    | DialNow
    | EndLink
    | Notify
    | ReasonChanged
    | Accepted
    | StartAgain
    | Stopped
    | JoinAgain
    | LeaveAcknowledged
)


class Effects:
    """The effects of one step, in the order in which they are carried out.

    >>> from clusterkit.core.gossip.protocol.messages import Invite
    >>> effects = Effects(linked=["b"])
    >>> effects.add_last(LeaveAcknowledged())
    >>> effects.send("b", Invite())
    >>> effects.send("c", Invite())
    >>> effects.take(), effects.take()
    ([Send(name='b', message=Invite()), LeaveAcknowledged()], [])
    """

    def __init__(self, linked: Container[str]) -> None:
        self._linked = linked
        self._effects: list[Effect] = []
        self._last: list[Effect] = []  # these follow all of `_effects`, even if they were added earlier

    def add(self, *effects: Effect) -> None:
        """Add effects, which are carried out in this order and before those of `add_last`."""
        self._effects += effects

    def add_last(self, effect: Effect) -> None:
        """Add an effect that must follow the news of this step, such as closing a link that the news still needs."""
        self._last.append(effect)

    def send(self, name: str, message: RingMessage) -> None:
        """Send a message, if there is a link to that node."""
        if name in self._linked:
            self._effects.append(Send(name, message))

    def take(self) -> list[Effect]:
        """Remove and return all effects."""
        effects = [*self._effects, *self._last]
        self._effects, self._last = [], []
        return effects
