"""Users' values as bytes: in messages, saved state, jobs and steps. This package is pure.

Read `clusterkit.values.codecs.base`, `clusterkit.values.annotations` and `clusterkit.values.payload` first.
"""
