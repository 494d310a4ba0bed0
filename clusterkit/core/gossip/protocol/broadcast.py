"""News for all members, collected during one step and sent once at its end."""

from collections import deque
from collections.abc import Iterable, Sequence

from clusterkit.core.gossip.protocol.fanout import DIRECT, TREES, Fanout
from clusterkit.core.gossip.protocol.messages import Accusation, News, Refusal
from clusterkit.core.gossip.replication.entry import Claim
from clusterkit.core.gossip.replication.frames import EntryChange

_MAX_RECENT = 8  # of this node's changes about itself
_RECENT = 120.0  # seconds; a large ring that starts on busy machines may take this long to connect


class Broadcast:
    """Collects the news that one incarnation of a node sends to the other members.

    >>> broadcast = Broadcast("a", 1)
    >>> broadcast.add_refusal("b", 7)
    >>> [(name, news.refusals[0].name) for name, news in broadcast.take(["a", "c"], ["c", "d"])]
    [('c', 'b'), ('d', 'b')]
    >>> list(broadcast.take(["a", "c"], ["c"]))
    []
    """

    def __init__(self, me: str, incarnation: int, direct: int = DIRECT) -> None:
        self._me = me
        self._spread = Fanout(me, incarnation, direct)  # numbers the news, and chooses its recipients
        self._changes: list[EntryChange] = []  # this list and the next two are emptied by `take`
        self._accusations: list[Accusation] = []
        self._refusals: list[Refusal] = []
        self._recent: deque[tuple[float, EntryChange]] = deque(maxlen=_MAX_RECENT)  # own changes, each with its time

    # -- collecting

    def add_change(self, change: EntryChange) -> None:
        """Add a change of the ring."""
        self._changes.append(change)

    def add_own_change(self, change: EntryChange, now: float) -> None:
        """Add a change of this node's own entry, and remember it for links that open later."""
        self.add_change(change)
        self._recent.append((now, change))

    def add_claim(self, name: str, claim: Claim, by: str | None = None) -> None:
        """Add a claim about a member, made by this node or by ``by``."""
        self._accusations.append(Accusation(name, claim, by or self._me))

    def add_refusal(self, name: str, incarnation: int) -> None:
        """Add a report that a member's address refused this node's connection."""
        self._refusals.append(Refusal(name, incarnation, self._me))

    # -- sending

    def take(self, members: Sequence[str], linked: Iterable[str]) -> Iterable[tuple[str, News]]:
        """Remove the collected news, and return it as pairs of recipient and message.

        ``members`` are the sorted names of the members that forward news, including this node. Linked
        nodes that are not among them (removed, down, not introduced yet) get the news directly.
        """
        if not (self._changes or self._accusations or self._refusals):
            return []
        contents = tuple(self._changes), tuple(self._accusations), tuple(self._refusals)
        self._changes, self._accusations, self._refusals = [], [], []
        number = self._spread.next_number()
        # One object per tree, so that each is packed only once.
        news = [News(self._me, number, tree, False, *contents) for tree in range(TREES)]
        others = sorted(set(linked).difference(members))
        targets = [*self._spread.targets(members, number), *((name, 0) for name in others)]
        return [(name, news[tree]) for name, tree in targets]

    def earlier_news(self, now: float) -> News | None:
        """Return this node's recent changes about itself, except the last change; None if there are none.

        They are for a link that has just opened, because news reaches only linked members. The `Hello` carries the last
        change, which cannot be applied without the earlier changes.
        """
        changes = tuple(change for at, change in self._recent if now - at < _RECENT)[:-1]
        return News(self._me, self._spread.next_number(), 0, False, changes) if changes else None

    def leave_news(self, leave: EntryChange) -> News:
        """Return the news that this node leaves, which members acknowledge."""
        return News(self._me, self._spread.next_number(), 0, True, (leave,))

    def accusation(self, name: str, claim: Claim) -> News:
        """Return the news that tells one member that it is suspected or declared down."""
        return News(self._me, self._spread.next_number(), 0, False, (), (Accusation(name, claim, self._me),))

    def pass_on(self, members: Sequence[str], news: News) -> list[str] | None:
        """Return the members to forward ``news`` to.

        Return None if the news comes from this node, or if this node has already seen it in the same tree.
        """
        return self._spread.pass_on(members, news.origin, news.number, news.tree)
