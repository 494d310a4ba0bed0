"""A distributed read-through cache that loads each key once (docs/guides/cache.md).

Read `clusterkit.services.cache.group`, `clusterkit.services.cache.server` and `clusterkit.services.cache.loads` first.
"""
