"""News for all members, collected during one step and sent once at its end."""

from collections.abc import Collection, Iterable, Sequence

from clusterkit.gossip.fanout import DIRECT, TREES, Fanout
from clusterkit.gossip.messages import Accusation, News, Refusal
from clusterkit.gossip.replication.entry import Claim
from clusterkit.gossip.replication.frames import Change


class Broadcast:
    """The news of one run of one node.

    >>> desk = Broadcast("a", 1)
    >>> desk.add_refusal("b", 7)
    >>> [(name, news.refusals[0].name) for name, news in desk.take(["a", "c"], ["c", "d"])]
    [('c', 'b'), ('d', 'b')]
    >>> list(desk.take(["a", "c"], ["c"]))
    []
    """

    def __init__(self, me: str, boot: int, direct: int = DIRECT) -> None:
        self._me = me
        self._spread = Fanout(me, boot, direct)
        self._changes: list[Change] = []
        self._accusations: list[Accusation] = []
        self._refusals: list[Refusal] = []

    # -- gathering

    def add_change(self, change: Change) -> None:
        """Add a change of the ring."""
        self._changes.append(change)

    def add_claim(self, name: str, claim: Claim, by: str | None = None) -> None:
        """Add a claim about a member, made by this node or by ``by``."""
        self._accusations.append(Accusation(name, claim, by or self._me))

    def add_refusal(self, name: str, boot: int) -> None:
        """Add a refused dial of this node."""
        self._refusals.append(Refusal(name, boot, self._me))

    # -- telling

    def take(self, members: Sequence[str], linked: Collection[str]) -> Iterable[tuple[str, News]]:
        """Take out all that was added, as messages with their recipients.

        ``members`` are the sorted names of the members that pass news on, including this node. Linked
        nodes that are not among them (removed, down, not introduced yet) get the news directly.
        """
        if not (self._changes or self._accusations or self._refusals):
            return []
        contents = tuple(self._changes), tuple(self._accusations), tuple(self._refusals)
        self._changes, self._accusations, self._refusals = [], [], []
        number = self._spread.next_number()
        news = [
            News(self._me, number, tree, False, *contents) for tree in range(TREES)
        ]  # one object per tree, so that it is packed once
        others = sorted(set(linked).difference(members))
        targets = [*self._spread.targets(members, number), *((name, 0) for name in others)]
        return [(name, news[tree]) for name, tree in targets]

    def leave_news(self, leave: Change) -> News:
        """Return the news that this node leaves, which members acknowledge."""
        return News(self._me, self._spread.next_number(), 0, True, (leave,))

    def accusation(self, name: str, claim: Claim) -> News:
        """Return the news for one member that it is accused."""
        return News(self._me, self._spread.next_number(), 0, False, (), (Accusation(name, claim, self._me),))

    def pass_on(self, members: Sequence[str], news: News) -> list[str] | None:
        """Return the members to pass news on to; None if this node has seen it before."""
        return self._spread.pass_on(members, news.origin, news.number, news.tree)
