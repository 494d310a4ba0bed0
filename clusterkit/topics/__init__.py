"""Publish and subscribe across the cluster (docs/guides/topics.md).

Read `clusterkit.topics.topic`, `clusterkit.topics.publisher` and `clusterkit.topics.receiver` first.
"""
