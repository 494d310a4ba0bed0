"""Actors by key: one actor for each key in the cluster, with saved state and alarms (docs/guides/actors-by-key.md).

Read `clusterkit.keyed.sender`, `clusterkit.keyed.holder` and `clusterkit.keyed.running.activation` first.
"""
