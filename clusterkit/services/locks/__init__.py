"""Distributed locks, semaphores, leader election and run-once functions (docs/guides/locks.md).

Read `clusterkit.services.locks.lock`, `clusterkit.services.locks.client` and `clusterkit.services.locks.record` first.
"""
