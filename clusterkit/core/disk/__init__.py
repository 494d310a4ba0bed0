"""Files that survive a crash: opening SQLite databases, file locks, and a node's state directory.

Read `clusterkit.core.disk.sqlite`, `clusterkit.core.disk.exclusive` and `clusterkit.core.disk.state_file` first.
"""
