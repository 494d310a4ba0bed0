"""Distributed locks, semaphores, leader election and run-once functions (docs/guides/locks.md).

Read `clusterkit.locks.lock`, `clusterkit.locks.client` and `clusterkit.locks.record` first.
"""
