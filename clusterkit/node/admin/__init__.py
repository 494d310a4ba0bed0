"""The command line's requests to a node, and a client that sends them (docs/operations/command-line.md).

Read `clusterkit.node.admin.server`, `clusterkit.node.admin.client` and `clusterkit.node.admin.status.report` first.
"""
