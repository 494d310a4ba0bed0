"""The identity under which a node presents its database."""

from clusterkit.store.sql.identity import Earlier, Identity


def test_a_node_follows_its_tables_and_announces_each_change_once():
    identity, announced = Identity("original"), []
    identity.callbacks.append(announced.append)
    for found in ("original", "restored", "restored"):
        identity.update(found)
    assert (identity.current, identity.is_in_doubt, announced) == ("restored", False, ["restored"])


def test_a_record_of_an_earlier_release_counts_from_its_renewal_until_it_is_gone():
    identity, states = Identity("restored"), []
    for renewed in (1.0, 1.0, 6.0, 6.0):
        identity.update("restored", {b"owner": Earlier("original", renewed)})
        states.append((identity.current, identity.is_in_doubt))
    assert states == [("restored", True)] * 2 + [("original", False)] * 2
    identity.update("restored")
    assert identity.current == "original"
    identity.update("restored", {})
    assert (identity.current, identity.is_in_doubt) == ("restored", False)


def test_a_node_keeps_the_identity_that_it_shares_with_an_earlier_release():
    identity = Identity("original")
    identity.update("restored", {b"owner": Earlier("original", 1.0)})
    assert (identity.current, identity.is_in_doubt) == ("original", False)


def test_records_that_appear_later_count_at_once_and_the_lowest_identity_wins():
    identity = Identity("restored")
    identity.update("restored", {})
    identity.update("restored", {b"first": Earlier("b", 1.0), b"second": Earlier("a", 1.0)})
    assert identity.current == "a"


def test_a_member_that_has_renewed_once_counts_without_another_renewal():
    identity = Identity("restored")
    identity.update("restored", {})
    identity.update("restored", {b"first": Earlier("a", 1.0), b"second": Earlier("b", 1.0)})
    identity.update("restored", {b"second": Earlier("b", 1.0)})
    assert identity.current == "b"
