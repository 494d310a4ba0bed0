"""Connections between nodes: TCP and TLS streams, reconnection, and the queue that outlives a connection.

Read `clusterkit.transport.link`, `clusterkit.transport.connection` and `clusterkit.transport.tcp` first.
"""
