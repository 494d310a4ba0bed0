"""The changes since a reader's last request, across changes of the partition's leader."""

from typing import Any

import pytest

from clusterkit.services.store.protocol.entries import Change, Term
from clusterkit.services.store.protocol.replica import MAX_LOG, Replica
from clusterkit.services.store.routing.news import (
    IGNORED,
    PARTIAL,
    NewsBuilder,
    Progress,
    StoreNews,
    covering,
    news_in,
    pack_news,
)
from clusterkit.services.store.routing.pages import KeyUpdate, Position
from tests.unit.store.copies import REIGN, copy_of, put

PART = 768
ROOM = 1 << 20


def ask(replica: Replica, since: int = 0, settled: int = 100, prefix: str = "", room: int = ROOM) -> NewsBuilder:
    answer = NewsBuilder((prefix,), [PART, since], room)
    answer.add(PART, replica, REIGN, settled, 0.0)
    return answer


def keys(answer: NewsBuilder) -> list[str]:
    return list((answer.news[PART].updates or [])[1::7])


def test_answer_contains_only_committed_changes() -> None:
    replica = copy_of(ada=1, bob=2, carl=3)
    assert keys(ask(replica)) == ["ada", "bob", "carl"]
    assert keys(ask(replica, since=1)) == ["bob", "carl"]
    answer = ask(replica, since=1, settled=2)
    assert (keys(answer), answer.news[PART].position) == (["bob"], Position(REIGN, 2))
    assert ask(replica, since=3, settled=3).news == {}
    replica.apply(Change("ada", None, REIGN, 4, expired=True))
    assert KeyUpdate(*ask(replica, since=3).news[PART].updates or ()) == KeyUpdate(
        PART, "ada", None, stamp=4, expired=True
    )


def test_changes_outside_the_prefix_only_advance_the_position() -> None:
    replica = copy_of(ada=1, bob=2)
    answer = ask(replica, prefix="x")
    assert (answer.news, answer.is_urgent) == ({PART: StoreNews(PART, 0, Position(REIGN, 2), [])}, False)
    put(replica, 3, "xenia", 3)
    answer.add(PART, replica, REIGN, 3, 0.0)
    assert (keys(answer), answer.is_urgent, answer.news[PART].since) == (["xenia"], True, 0)


def test_changes_over_the_size_limit_are_left_for_the_next_answer() -> None:
    replica = copy_of(a="x" * 1_000, b=2, c="y" * 400)
    answer = ask(replica, room=300)
    assert (keys(answer), answer.news[PART].position.stamp) == (["a"], 1)
    answer = ask(replica, since=1, room=300)
    assert (keys(answer), answer.news[PART].position.stamp) == (["b"], 2)


def test_leader_reports_a_gap_when_its_log_no_longer_has_the_changes() -> None:
    replica = copy_of(ada=1)
    for stamp in range(2, MAX_LOG + 3):
        put(replica, stamp, "bob", stamp)
    settled = MAX_LOG + 2
    answer = ask(replica, since=1, settled=settled)
    assert (answer.news[PART], answer.is_urgent) == (StoreNews(PART, 1, Position(REIGN, settled), None), True)
    assert len(keys(ask(replica, since=2, settled=settled))) == MAX_LOG


def test_a_leader_only_names_a_partition_that_a_partial_request_does_not_list() -> None:
    answer = NewsBuilder(("",), [PARTIAL, 0, PART + 1, 1], ROOM)
    answer.add(PART, copy_of(ada=1, bob=2), REIGN, 2, 0.0)
    assert (answer.news, answer.is_urgent) == ({PART: StoreNews(PART, 0, Position(REIGN, 2), None)}, True)


def test_a_leader_reports_nothing_about_an_ignored_partition() -> None:
    assert ask(copy_of(ada=1), since=IGNORED).news == {}


def test_a_reader_can_begin_to_follow_another_partition() -> None:
    progress = Progress({PART + 1: Position(REIGN, 9)})
    progress.include({PART: Position(REIGN, 3)})
    assert stamps(progress.take(news(3, 5, 4, 5))) == [4, 5]
    assert progress.stamp(PART + 1) == 9


def test_many_prefixes_are_merged_into_their_common_prefix() -> None:
    assert covering(["a", "b"]) == ("a", "b")
    assert covering([f"cart:{number}:" for number in range(10, 50)]) == ("cart:",)


def news(since: int, stamp: int, *stamps: int, term: Term = REIGN, **rest: Any) -> StoreNews:
    """News with a change of a key for each of some stamps."""
    updates = [field for each in stamps for field in KeyUpdate(PART, "ada", b"x", stamp=each)]
    return StoreNews(PART, since, Position(term, stamp), rest.get("updates", updates))


def stamps(updates: list[KeyUpdate] | None) -> list[int] | None:
    return None if updates is None else [update.stamp for update in updates]


def test_a_reader_gets_each_change_once_from_several_leaders() -> None:
    later = Term(2, "b/1", REIGN.branch)
    progress = Progress({PART: Position(REIGN, 3)})
    assert stamps(progress.take(news(3, 5, 4, 5))) == [4, 5]
    assert stamps(progress.take(news(3, 5, 4, 5, term=later))) == []
    assert stamps(progress.take(news(3, 7, 4, 5, 6, term=later))) == [6]
    assert stamps(progress.take(news(3, 6, 4, 5, 6))) == []
    assert progress.stamp(PART) == 7
    assert progress.steps == 2


def test_a_new_partition_is_read_from_its_beginning() -> None:
    progress = Progress({})
    assert not progress.has_reached({PART: Position(REIGN, 2)})
    assert stamps(progress.take(news(0, 2, 1, 2))) == [1, 2]
    assert progress.has_reached({PART: Position(REIGN, 2)})
    assert not progress.has_reached({PART: Position(REIGN, 3)})


def test_gap_is_reported_only_if_the_reader_has_not_already_passed_it() -> None:
    progress = Progress({PART: Position(REIGN, 3)})
    assert progress.take(news(2, 9, updates=None)) == []  # was asked before the reader came to 3
    assert progress.take(news(3, 9, updates=None)) is None
    assert progress.stamp(PART) == 9


def test_another_branch_may_miss_changes() -> None:
    branch = Term(4, "c/1", "4.c/1")
    progress = Progress({PART: Position(REIGN, 3)})
    assert progress.take(news(3, 2, 2, term=branch)) is None
    assert progress.take(news(3, 5, 4, 5)) == []  # of the earlier branch
    assert stamps(progress.take(news(2, 5, 5, term=branch))) == [5]
    assert not progress.enter_branches({PART: Position(REIGN, 9)})
    assert progress.enter_branches({PART: Position(Term(5, "a/1", "5.a/1"), 9)})


def test_a_leader_answers_a_reader_that_has_seen_another_history() -> None:
    replica = copy_of(ada=1, bob=2)
    assert ask(replica, since=5, settled=2).news == {PART: StoreNews(PART, 5, Position(REIGN, 2), [])}
    assert ask(replica, since=5, settled=0).news == {}  # a new leader has committed nothing yet
    put(replica, 7, "carl", 3)
    assert ask(replica, since=5, settled=7).news == {PART: StoreNews(PART, 5, Position(REIGN, 7), None)}


@pytest.mark.parametrize("position", [Position(Term(0, "c/1", "x"), 9), Position(REIGN, 2)], ids=["branch", "stamp"])
def test_only_a_page_can_rewind_the_readers_position(position: Position) -> None:
    progress = Progress({PART: Position(REIGN, 5)})
    assert progress.take(StoreNews(PART, 5, position, [])) == []
    assert (progress.is_in_doubt, progress.stamp(PART)) == (True, 5)
    assert not progress.rewind(progress.copy(), {PART: Position(REIGN, 6)})  # that leader was deposed
    assert progress.rewind(progress.copy(), {PART: position})
    assert progress.copy() == {PART: position}
    assert progress.rewind(progress.copy(), {})
    assert (progress.copy(), progress.stamp(PART)) == ({}, 0)


def test_an_answer_that_would_leave_a_gap_is_ignored() -> None:
    progress = Progress({PART: Position(REIGN, 2)})
    assert (progress.take(news(5, 7, 7)), progress.stamp(PART)) == ([], 2)


def test_news_survive_packing_into_a_flat_list() -> None:
    each = [news(3, 5, 4, 5), news(3, 9, updates=None)]
    assert list(news_in([field for one in each for field in pack_news(one)])) == each
