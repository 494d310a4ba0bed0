"""News goes directly to all members of a small ring and through two trees in a large ring, without duplicates."""

from collections import Counter

import pytest

from clusterkit.core.gossip.protocol.fanout import ARITY, DIRECT, Fanout, children


def members(count: int) -> list[str]:
    return [f"n{number:04}" for number in range(count)]


def test_small_ring_sends_news_directly_to_every_member() -> None:
    names = members(DIRECT)
    spread = Fanout(names[7], 1)
    assert spread.targets(names, spread.next_number()) == [(name, 0) for name in names if name != names[7]]


def test_large_ring_sends_news_to_the_top_members_of_two_trees() -> None:
    names = members(DIRECT + 1)
    spread = Fanout(names[7], 1)
    targets = spread.targets(names, spread.next_number())
    assert Counter(tree for _, tree in targets) == {1: ARITY, 2: ARITY}
    assert len({name for name, _ in targets}) == 2 * ARITY
    assert names[7] not in dict(targets)


@pytest.mark.parametrize("origin", ["n0000", "n0150", "n0299", "elsewhere"])
@pytest.mark.parametrize("tree", [1, 2])
def test_a_tree_reaches_every_other_member_once(origin: str, tree: int) -> None:
    names = members(300)
    told = [child for name in [*names, "elsewhere"] for child in children(names, origin, 9, tree, name)]
    assert sorted(told) == [name for name in names if name != origin]


def test_non_member_or_sole_member_has_no_children() -> None:
    assert children(members(300), "n0000", 9, 1, "stranger") == []
    assert children(["a"], "a", 9, 1, "a") == []
    assert children([], "a", 9, 1, "a") == []


def test_news_is_passed_on_once_in_each_tree_and_the_own_news_never() -> None:
    names = members(300)
    first = children(names, names[0], 9, 1, names[0])[0]
    spread = Fanout(first, 1)
    onward = spread.pass_on(names, names[0], 9, 1)
    assert onward
    assert onward == children(names, names[0], 9, 1, first)
    assert spread.pass_on(names, names[0], 9, 1) is None
    assert spread.pass_on(names, names[0], 9, 2) is not None
    assert spread.pass_on(names, first, 9, 1) is None


def test_direct_news_is_not_forwarded() -> None:
    spread = Fanout("a", 1)
    assert spread.pass_on(["a", "b", "c"], "b", 9, 0) == []
    assert spread.pass_on(["a", "b", "c"], "b", 9, 0) is None


def test_memory_of_seen_news_is_bounded() -> None:
    spread = Fanout("a", 1)
    for number in range(5_000):
        assert spread.pass_on(["a", "b"], "b", number, 0) == []
    assert spread.pass_on(["a", "b"], "b", 4_999, 0) is None
    assert spread.pass_on(["a", "b"], "b", 0, 0) == []


def test_news_numbers_differ_between_incarnations_and_fit_in_64_bits() -> None:
    assert Fanout("a", 1 << 22).next_number() != Fanout("a", 2 << 22).next_number()
    assert Fanout("a", (1 << 64) - 1).next_number() == 0
