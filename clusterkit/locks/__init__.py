"""Locks, elections and jobs that run once in the whole cluster; `clusterkit.locks.client` has the rules."""
