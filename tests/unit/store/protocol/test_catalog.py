"""The entries of the catalog."""

from clusterkit.services.store.protocol import catalog
from clusterkit.services.store.protocol.entries import StoreEntry
from clusterkit.services.store.protocol.placement import CATALOG, partition_of
from clusterkit.services.store.protocol.records import pack_rows
from tests.unit.store.protocol.cluster import PART, A, B, Cluster

RECORD = catalog.first_record("branch", (A, B))


def catalog_with(entries):
    cluster = Cluster(A).create(A, part=CATALOG)
    for key, value in entries.items():
        cluster.put(key, value, CATALOG)
    return cluster.replica(A, CATALOG)


def test_missing_catalog_reads_as_empty_with_defaults():
    assert (catalog.records_of(None, PART), catalog.recorded_parts(None), catalog.losses_of(None)) == ([], [], {})
    assert (catalog.text_of(None, catalog.STORE), catalog.catalog_copies(None)) == ("", 3)


def test_the_catalog_has_as_many_voters_as_the_most_replicated_partition():
    parts = [partition_of(1, 7), partition_of(5, 0)]
    replica = catalog_with({catalog.record_key(part): catalog.pack_record(RECORD) for part in reversed(parts)})
    assert (catalog.recorded_parts(replica), catalog.catalog_copies(replica)) == (parts, 5)


def test_a_partition_has_the_records_of_both_stores_after_a_merge():
    key, other = catalog.record_key(PART), catalog.first_record("other", (B,))
    replica = catalog_with({key: catalog.pack_record(RECORD)})
    sibling = StoreEntry(catalog.pack_record(other), replica.term, 1)
    replica.entries[key] = replica.entries[key]._replace(siblings=(sibling,))
    assert catalog.records_of(replica, PART) == [RECORD, other]


def test_the_catalog_is_complete_only_in_the_branch_that_has_checked_it():
    assert catalog.is_complete(catalog_with({catalog.COMPLETE: b"first"}))
    assert not catalog.is_complete(catalog_with({catalog.COMPLETE: b"an earlier branch"}))


def test_losses_are_read_as_they_were_written():
    key, loss = catalog.LOSS + "1", catalog.Loss(12.5, 3, ("a", "b"))
    assert catalog.losses_of(catalog_with({key: pack_rows(*loss), catalog.STORE: b"x"})) == {key: loss}
