"""Rewriting the file of a member's replicas changes nothing that is read from it."""

from contextlib import closing
from random import Random

import pytest

from clusterkit.services.store.protocol.entries import Change, StoreEntry, Term
from clusterkit.services.store.protocol.events import Header
from clusterkit.services.store.protocol.replica import Replica
from clusterkit.services.store.replication import replica_file
from clusterkit.services.store.replication.replica_file import ReplicaFile


@pytest.mark.parametrize("min_waste", [0, 1 << 30])
def test_tidying_at_any_moment_keeps_all_replicas(tmp_path, monkeypatch, min_waste):
    monkeypatch.setattr(replica_file, "_MAX_LOG", 20_000)
    monkeypatch.setattr(replica_file, "_MIN_WASTE", min_waste)
    chance, replicas, stamp = Random(3), {}, 0
    for run in range(1, 7):
        with closing(ReplicaFile.open(tmp_path, "a", f"run{run}", lambda: 0.0)) as file:
            found = {part: (replica.status, replica.entries) for part, replica in file.load().items()}
            assert found == {part: (replica.status, replica.entries) for part, replica in replicas.items()}
            for _ in range(60):
                stamp, part, key = stamp + 1, chance.randrange(6), chance.choice("abc")
                replica = replicas.setdefault(part, Replica())
                replica.adopt(term := Term(run, "a/1", "branch"))
                entry = chance.choice([None, StoreEntry(chance.randbytes(5_000), term, stamp)])
                before, change = replica.last, Change(key, entry, term, stamp)
                replica.apply(change)
                file.write(
                    {(part, key): entry}, {part: Header(replica.promised, replica.status, before, (change,))}, 1.0
                )
                if chance.random() < 0.1:
                    file.tidy(1.0)
