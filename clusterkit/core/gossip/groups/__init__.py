"""Nodes that are given only the name of a group, as in ``Node("shop")``, and find their addresses and each other.

Read `group` first.
"""
