"""A distributed read-through cache that loads each key once (docs/guides/cache.md).

Read `clusterkit.cache.group`, `clusterkit.cache.server` and `clusterkit.cache.loads` first.
"""
