"""Stores for synchronous code."""

from collections.abc import Iterable, Iterator
from typing import Any, overload

from clusterkit.errors import NoQuorum
from clusterkit.store import store
from clusterkit.store.changes import StoreEvent
from clusterkit.store.client.watch import RingWatch
from clusterkit.store.limits import check_keys
from clusterkit.store.names import check_store
from clusterkit.store.protocol.fencing import Fencing
from clusterkit.store.protocol.merging import Merge, check_merge
from clusterkit.sync.source import Source, Stream, Wrapper, blocking


class Watch(Stream[RingWatch, StoreEvent]):
    """The keys of a store and their changes: ``with store.watch() as changes: for change in changes``."""

    def __repr__(self) -> str:
        return "<sync.Watch>"


class Store(Wrapper[store.Store]):
    """A `clusterkit.Store` with blocking methods.

    The function that you give to `update` runs on the background loop: it must be quick, and must not use the cluster.
    """

    def __init__(self, source: Source, name: str, copies: int, merge: Merge | None) -> None:
        check_store(name, copies)
        check_merge(merge)
        super().__init__(source, lambda cluster: cluster.store(name, copies=copies, merge=merge))
        self.name = name

    def __repr__(self) -> str:
        return f"<sync.Store {self.name!r}>"

    get = blocking(store.Store.get)
    item = blocking(store.Store.item)
    put = blocking(store.Store.put)
    put_many = blocking(store.Store.put_many)
    delete = blocking(store.Store.delete)
    update = blocking(store.Store.update)
    status = blocking(store.Store.status)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of several keys, as `clusterkit.Store.get_many` does."""
        listed = check_keys(keys)  # here, because iterating may block, as a Django query set does
        return self._run(lambda target: target.get_many(listed))

    @overload
    def increment(
        self,
        key: str,
        amount: int = 1,
        *,
        ttl: float | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> int: ...
    @overload
    def increment(
        self,
        key: str,
        amount: float,
        *,
        ttl: float | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> float: ...
    def increment(self, key: str, amount: float = 1, **options: Any) -> float:
        """Add to a number atomically and return the new one, as `clusterkit.Store.increment` does."""
        return self._run(lambda target: target.increment(key, amount, **options))

    def items(self, prefix: str = "", *, after: str = "") -> Iterator[tuple[str, Any]]:
        """Iterate over the keys that begin with ``prefix`` and their values, as `clusterkit.Store.items` does."""
        return self._iterate(lambda target: target.items(prefix, after=after))

    def watch(self, prefix: str = "") -> Watch:
        """Watch the keys that begin with ``prefix``: what is there, `Synced`, then each change. Use it in ``with``."""
        return Watch(self._source, lambda cluster: self._make(cluster).watch(prefix))
