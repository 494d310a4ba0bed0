"""Consistent hashing of keys to nodes. It can be used without a node (docs/reference/hash-ring.md).

Read `clusterkit.hashring.ring`, `clusterkit.hashring.tokens` and `clusterkit.hashring.diff` first.
"""
