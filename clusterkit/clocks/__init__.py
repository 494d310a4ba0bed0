"""Logical clocks for versioning state. They can be used without a node (docs/reference/clocks.md).

Read `clusterkit.clocks.vector`, `clusterkit.clocks.dotted` and `clusterkit.clocks.hybrid` first.
"""
