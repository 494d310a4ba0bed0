"""Publish and subscribe across the cluster (docs/guides/topics.md).

Read `clusterkit.services.topics.topic`, `clusterkit.services.topics.publisher` and
`clusterkit.services.topics.receiver` first.
"""
