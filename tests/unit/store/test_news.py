"""Changes since a reader last asked, whoever leads the partition."""

from typing import Any

from clusterkit.store.change_log import MAX_LOG
from clusterkit.store.copy import Copy
from clusterkit.store.entries import CopyChange, Reign
from clusterkit.store.news import NewsBuilder, Progress, StoreNews, covering, news_in, pack_news
from clusterkit.store.pages import KeyUpdate, Position
from tests.unit.store.copies import REIGN, copy_of, put

PART = 768
ROOM = 1 << 20


def ask(copy: Copy, since: int = 0, settled: int = 100, prefix: str = "", room: int = ROOM) -> NewsBuilder:
    answer = NewsBuilder((prefix,), [PART, since], room)
    answer.add(PART, copy, REIGN, settled, 0.0)
    return answer


def keys(answer: NewsBuilder) -> list[str]:
    return list((answer.news[PART].updates or [])[1::7])


def test_an_answer_has_the_changes_that_a_majority_has() -> None:
    copy = copy_of(ada=1, bob=2, carl=3)
    assert keys(ask(copy)) == ["ada", "bob", "carl"]
    assert keys(ask(copy, since=1)) == ["bob", "carl"]
    answer = ask(copy, since=1, settled=2)
    assert (keys(answer), answer.news[PART].position) == (["bob"], Position(REIGN, 2))
    assert ask(copy, since=3, settled=3).news == {}
    copy.apply(CopyChange("ada", None, REIGN, 4, expired=True))
    assert KeyUpdate(*ask(copy, since=3).news[PART].updates or ()) == KeyUpdate(
        PART, "ada", None, stamp=4, expired=True
    )


def test_other_changes_only_move_the_reader_on() -> None:
    copy = copy_of(ada=1, bob=2)
    answer = ask(copy, prefix="x")
    assert (answer.news, answer.is_urgent) == ({PART: StoreNews(PART, 0, Position(REIGN, 2), [])}, False)
    put(copy, 3, "xenia", 3)
    answer.add(PART, copy, REIGN, 3, 0.0)
    assert (keys(answer), answer.is_urgent, answer.news[PART].since) == (["xenia"], True, 0)


def test_what_does_not_fit_comes_next_time() -> None:
    copy = copy_of(a="x" * 1_000, b=2, c="y" * 400)
    answer = ask(copy, room=300)
    assert (keys(answer), answer.news[PART].position.stamp) == (["a"], 1)
    answer = ask(copy, since=1, room=300)
    assert (keys(answer), answer.news[PART].position.stamp) == (["b"], 2)


def test_a_leader_says_when_it_does_not_remember() -> None:
    copy = copy_of(ada=1)
    for stamp in range(2, MAX_LOG + 3):
        put(copy, stamp, "bob", stamp)
    settled = MAX_LOG + 2
    answer = ask(copy, since=1, settled=settled)
    assert (answer.news[PART], answer.is_urgent) == (StoreNews(PART, 1, Position(REIGN, settled), None), True)
    assert len(keys(ask(copy, since=2, settled=settled))) == MAX_LOG


def test_many_prefixes_become_one() -> None:
    assert covering(["a", "b"]) == ("a", "b")
    assert covering([f"cart:{number}:" for number in range(10, 50)]) == ("cart:",)


def news(since: int, stamp: int, *stamps: int, reign: Reign = REIGN, **rest: Any) -> StoreNews:
    """News with a change of a key for each of some stamps."""
    updates = [field for each in stamps for field in KeyUpdate(PART, "ada", b"x", stamp=each)]
    return StoreNews(PART, since, Position(reign, stamp), rest.get("updates", updates))


def stamps(updates: list[KeyUpdate] | None) -> list[int] | None:
    return None if updates is None else [update.stamp for update in updates]


def test_a_reader_gets_each_change_once_from_several_leaders() -> None:
    later = Reign(2, "b/1", REIGN.branch)
    progress = Progress({PART: Position(REIGN, 3)})
    assert stamps(progress.take(news(3, 5, 4, 5))) == [4, 5]
    assert stamps(progress.take(news(3, 5, 4, 5, reign=later))) == []
    assert stamps(progress.take(news(3, 7, 4, 5, 6, reign=later))) == [6]
    assert stamps(progress.take(news(3, 6, 4, 5, 6))) == []
    assert progress.stamps == [PART, 7]
    assert progress.steps == 2


def test_a_new_partition_is_read_from_its_beginning() -> None:
    progress = Progress({})
    assert not progress.has_reached({PART: Position(REIGN, 2)})
    assert stamps(progress.take(news(0, 2, 1, 2))) == [1, 2]
    assert progress.has_reached({PART: Position(REIGN, 2)})
    assert not progress.has_reached({PART: Position(REIGN, 3)})


def test_changes_are_missing_only_if_nobody_has_told_them() -> None:
    progress = Progress({PART: Position(REIGN, 3)})
    assert progress.take(news(2, 9, updates=None)) == []  # was asked before the reader came to 3
    assert progress.take(news(3, 9, updates=None)) is None
    assert progress.stamps == [PART, 9]


def test_another_branch_may_miss_changes() -> None:
    branch = Reign(4, "c/1", "4.c/1")
    progress = Progress({PART: Position(REIGN, 3)})
    assert progress.take(news(3, 2, 2, reign=branch)) is None
    assert progress.take(news(3, 5, 4, 5)) == []  # of the earlier branch
    assert stamps(progress.take(news(2, 5, 5, reign=branch))) == [5]
    assert not progress.enter_branches({PART: Position(REIGN, 9)})
    assert progress.enter_branches({PART: Position(Reign(5, "a/1", "5.a/1"), 9)})


def test_news_cross_as_one_list() -> None:
    each = [news(3, 5, 4, 5), news(3, 9, updates=None)]
    assert list(news_in([field for one in each for field in pack_news(one)])) == each
