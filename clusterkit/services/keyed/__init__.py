"""Actors by key: one actor for each key in the cluster, with saved state and alarms (docs/guides/actors-by-key.md).

Read `clusterkit.services.keyed.sender`, `clusterkit.services.keyed.holder` and
`clusterkit.services.keyed.running.activation` first.
"""
