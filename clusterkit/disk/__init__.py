"""Files that survive a crash: opening SQLite databases, file locks, and a node's state directory.

Read `clusterkit.disk.sqlite`, `clusterkit.disk.exclusive` and `clusterkit.disk.state_file` first.
"""
