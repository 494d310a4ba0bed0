"""Which peers a member works with when its ring has several stores."""

from clusterkit.services.store.protocol.foreign import Screening, StoreClaim, screen


def claim(name, stores, voters, stamp=1):
    return StoreClaim(name, frozenset(stores.split()), stamp, list(voters))


A, B, X, Y = claim("a", "new", "ab"), claim("b", "new", "ab"), claim("x", "old", "xyz"), claim("y", "old", "xyz")
NEWCOMER = StoreClaim("n")


def test_store_without_a_quorum_is_isolated_by_all_members():
    assert screen(A, [B, X, NEWCOMER], "abxn") == Screening({"x"}, ("x",), {"x"})
    assert screen(NEWCOMER, [A, B, X], "abxn") == Screening({"x"}, ("x",))
    assert screen(X, [A, B, NEWCOMER], "abxn") == Screening({"a", "b", "n"}, ("x",), {"a", "b"}, ("y", "z"))


def test_stores_that_both_have_a_quorum_may_merge():
    assert screen(A, [B, X, Y], "abxy") == Screening(foreign={"x", "y"})


def test_stores_that_both_lack_a_quorum_stay_apart_and_neither_is_refused():
    assert screen(A, [X], "ax") == Screening({"x"}, (), {"x"}, ("b",))


def test_the_latest_voters_of_a_store_decide():
    assert screen(A, [B, X, claim("y", "old", "yuv", stamp=2)], "abxy").refused == ("x", "y")


def test_a_store_that_was_merged_into_another_is_not_foreign_to_it():
    assert screen(X, [A, claim("b", "new old", "ab")], "abx") == Screening()
