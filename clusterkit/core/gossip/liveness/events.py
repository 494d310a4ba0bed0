"""The events and effects of `FailureDetector`.

Events are in the past tense, effects are imperatives. A member's incarnation is in its `Claim`. Events
that can outlive an incarnation (a refused dial, an accusation) name the incarnation that they refer to.
"""

from dataclasses import dataclass

from clusterkit.core.gossip.replication.entry import Claim

# -- events: members and links


@dataclass(frozen=True, slots=True)
class Watch:
    """Another member is in the ring: probe it from now on."""

    name: str


@dataclass(frozen=True, slots=True)
class Unwatch:
    """A member has left or was removed."""

    name: str


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """A link to a member opened, whichever side dialled."""

    name: str


@dataclass(frozen=True, slots=True)
class LinkLost:
    """The link to a member closed without a goodbye."""

    name: str


@dataclass(frozen=True, slots=True)
class DialRefused:
    """Nothing listens at a member's address. Other failed dials prove nothing.

    ``incarnation`` comes from the entry whose address was dialled, because a later incarnation may listen elsewhere.
    """

    name: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class SignOfLife:
    """Data arrived from a member, most recently at the time ``at``, so its event loop is running.

    This counts as the answer to a probe, since the real answer may be queued after megabytes of data, or be lost with
    its connection.
    """

    name: str
    at: float


# -- events: reports from other members


@dataclass(frozen=True, slots=True)
class ProbeAnswered:
    """A member answered probe ``number`` of this node."""

    number: int
    name: str


@dataclass(frozen=True, slots=True)
class IndirectProbeAnswered:
    """A helper reported the result of probe ``number``: ``ok`` if the target answered in time."""

    number: int
    via: str
    ok: bool


@dataclass(frozen=True, slots=True)
class ProbeRequested:
    """The member ``by`` asks this node to probe ``target``; ``number`` identifies the probe at that member."""

    number: int
    by: str
    target: str


@dataclass(frozen=True, slots=True)
class ProbeUrged:
    """A member that suspects ``target`` asks this node to probe it too."""

    target: str


@dataclass(frozen=True, slots=True)
class Accused:
    """The observer ``by`` claims that a member is SUSPECT or DOWN.

    The claim is stored before this event; whether `ClaimChanged` comes before or after does not matter.
    """

    name: str
    claim: Claim
    by: str


@dataclass(frozen=True, slots=True)
class SelfAccused:
    """Another member claims that this node is SUSPECT or DOWN."""

    claim: Claim


@dataclass(frozen=True, slots=True)
class ClaimChanged:
    """The stored claim about a member changed."""

    name: str


@dataclass(frozen=True, slots=True)
class RefusalReported:
    """Another observer's dial was refused; see `DialRefused`."""

    name: str
    incarnation: int
    by: str


@dataclass(frozen=True, slots=True)
class Tick:
    """A deadline has passed."""


Event = (
    Watch
    | Unwatch
    | LinkOpened
    | LinkLost
    | DialRefused
    | SignOfLife
    | ProbeAnswered
    | IndirectProbeAnswered
    | ProbeRequested
    | ProbeUrged
    | Accused
    | SelfAccused
    | ClaimChanged
    | RefusalReported
    | Tick
)

# -- effects


@dataclass(frozen=True, slots=True)
class SendProbe:
    """Send a probe with this number, if there is a link to the member.

    If the member is accused, the message or a digest in it must tell the member so, because it may have missed the
    accusation.
    """

    to: str
    number: int


@dataclass(frozen=True, slots=True)
class RequestProbe:
    """Ask the member ``via`` to probe ``target`` for this node."""

    via: str
    target: str
    number: int


@dataclass(frozen=True, slots=True)
class ReportProbe:
    """Report the result of probe ``number`` of ``target`` to the member that asked for it."""

    to: str
    number: int
    target: str
    ok: bool


@dataclass(frozen=True, slots=True)
class Accuse:
    """Store this claim; with ``push`` also send it to all members, including the accused member."""

    name: str
    claim: Claim
    push: bool


@dataclass(frozen=True, slots=True)
class UrgeProbe:
    """Ask the member ``via`` to probe ``target`` too, and judge for itself."""

    via: str
    target: str


@dataclass(frozen=True, slots=True)
class ReportRefusal:
    """Report a refused dial to all members."""

    name: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class Refute:
    """Claim that this member is alive, with this ``inc``, and tell all members."""

    inc: int


Effect = SendProbe | RequestProbe | ReportProbe | Accuse | UrgeProbe | ReportRefusal | Refute
