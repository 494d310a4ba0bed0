"""The parts that all child processes share, whether they run jobs or nodes.

Read `nursery`, `program` and `channel` first.
"""
