"""The identities of a store, and the causes of its losses."""

import pytest

from clusterkit.services.store.protocol import catalog
from clusterkit.services.store.protocol.entries import NO_TERM, StoreEntry
from clusterkit.services.store.protocol.records import pack_rows
from clusterkit.services.store.protocol.replica import Replica


@pytest.mark.parametrize("cause", [catalog.NO_QUORUM, catalog.ROLLBACK, catalog.MERGE])
def test_a_loss_has_its_cause_and_still_unpacks_into_three_values(cause):
    replica = Replica()
    replica.entries[catalog.loss_key(cause, "1")] = StoreEntry(pack_rows(12.5, 3, ["a"]), NO_TERM, 1)
    [loss] = catalog.losses_of(replica).values()
    assert (tuple(loss), loss.cause) == ((12.5, 3, ("a",)), cause)


def test_a_merged_store_has_both_identities():
    replica = Replica()
    assert catalog.stores_of(replica) == ()
    replica.entries[catalog.STORE] = StoreEntry(b"new", NO_TERM, 2, siblings=(StoreEntry(b"old", NO_TERM, 1),))
    assert catalog.stores_of(replica) == ("new", "old")
