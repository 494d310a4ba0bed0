"""The news gathered during a step is broadcast once at its end, in one message per recipient."""

from dataclasses import replace

from clusterkit.core.gossip.protocol.broadcast import Broadcast
from clusterkit.core.gossip.protocol.messages import Accusation, Refusal
from clusterkit.core.gossip.replication.entry import Claim, Dot, Rank, Writer
from clusterkit.core.gossip.replication.frames import EntryChange

CHANGE = EntryChange(Dot(Writer("a", 1), 1), "a", {}, {Writer("a", 1): 1}, 0, 0, None)
CLAIM = Claim(7, 0, Rank.SUSPECT, True)


def test_gathered_news_is_sent_once_in_a_single_message() -> None:
    desk = Broadcast("a", 1)
    desk.add_change(CHANGE)
    desk.add_claim("b", CLAIM)
    desk.add_claim("c", CLAIM, "c")
    desk.add_refusal("d", 7)
    told = dict(desk.take(["a", "b", "c"], ["b", "c", "removed"]))
    assert list(told) == ["b", "c", "removed"]
    news = told["b"]
    assert all(each is news for each in told.values())  # packed once for all
    assert (news.origin, news.tree, news.wanted, news.changes) == ("a", 0, False, (CHANGE,))
    assert news.accusations == (Accusation("b", CLAIM, "a"), Accusation("c", CLAIM, "c"))
    assert news.refusals == (Refusal("d", 7, "a"),)
    assert list(desk.take(["a", "b"], ["b"])) == []


def test_linked_non_member_gets_news_directly_in_a_large_ring() -> None:
    desk = Broadcast("n000", 1, direct=8)
    names = [f"n{number:03}" for number in range(40)]
    desk.add_refusal("d", 7)
    told = list(desk.take(names, [*names[1:], "x"]))
    assert [(name, news.tree) for name, news in told if name == "x"] == [("x", 0)]
    assert {news.tree for _, news in told} == {0, 1, 2}
    assert len({news.number for _, news in told}) == 1
    assert len({id(news) for _, news in told}) == 3


def test_leave_news_requests_an_acknowledgement_and_an_accusation_does_not() -> None:
    desk = Broadcast("a", 1)
    farewell = desk.leave_news(CHANGE)
    warning = desk.accusation("b", CLAIM)
    assert (farewell.wanted, farewell.tree, farewell.changes) == (True, 0, (CHANGE,))
    assert (warning.wanted, warning.tree, warning.accusations) == (False, 0, (Accusation("b", CLAIM, "a"),))
    assert farewell.number != warning.number


def test_direct_news_is_not_forwarded_and_a_duplicate_is_recognised() -> None:
    desk, news = Broadcast("a", 1), Broadcast("b", 1).leave_news(CHANGE)
    assert desk.pass_on(["a", "b"], news) == []
    assert desk.pass_on(["a", "b"], news) is None


def test_earlier_news_has_the_recent_own_changes_without_the_last():
    broadcast = Broadcast("a", 1)
    first, second, third = (replace(CHANGE, dot=Dot(Writer("a", 1), number)) for number in (1, 2, 3))
    broadcast.add_own_change(first, 0.0)
    assert broadcast.earlier_news(0.0) is None
    broadcast.add_own_change(second, 100.0)
    broadcast.add_own_change(third, 100.0)
    assert broadcast.earlier_news(100.0).changes == (first, second)
    assert broadcast.earlier_news(200.0).changes == (second,)
    assert broadcast.earlier_news(300.0) is None
