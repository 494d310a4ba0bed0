"""A distributed read-through cache that loads each key once (docs/guides/cache.md).

Read `clusterkit.cache.group`, `clusterkit.cache.server` and `clusterkit.cache.loads` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.cache.group import CacheGroup as CacheGroup
    from clusterkit.cache.peers import PeerPicker as PeerPicker
    from clusterkit.cache.results import CacheStats as CacheStats
    from clusterkit.cache.results import Fetched as Fetched
    from clusterkit.cache.results import Found as Found
    from clusterkit.cache.results import Invalidated as Invalidated
    from clusterkit.cache.web import cache_app as cache_app
else:
    __getattr__, __dir__ = lazy_exports(__name__, optional=["cache_app"])
