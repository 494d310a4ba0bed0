"""Connections between nodes: TCP and TLS streams, reconnection, and the queue that outlives a connection.

Read `clusterkit.core.transport.link`, `clusterkit.core.transport.connection` and `clusterkit.core.transport.tcp` first.
"""
