"""Backup and restore of all stores: ``node.store.export`` and ``node.store.import_``.

Read `archive` first, which defines the blocks of a backup and their file. `source` reads blocks from a node's storage,
and `target` writes them to it; both use only `clusterkit.services.store.backend`, so data can move between any two
storages. `transfer` moves blocks between a file and a node, which is in the same process or at the other end of a
connection.
"""
