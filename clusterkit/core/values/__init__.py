"""Users' values as bytes: in messages, saved state, jobs and steps. This package is pure.

Read `clusterkit.core.values.codecs.base`, `clusterkit.core.values.annotations` and `clusterkit.core.values.payload`
first.
"""
