"""The parts of a node that a backup uses. Locks and actors by key are not below the store, so they are described here."""

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Protocol

from clusterkit.actors.host import Host
from clusterkit.store.backup.archive import Value


class LockHistory(Protocol):
    """The state of locks that outlives their holders. All methods raise `ConfigError` in a cluster that cannot have locks."""

    async def check(self) -> None:
        """Make sure that the lock backend can be used."""

    def done_jobs(self) -> AsyncIterator[list[tuple[str, float]]]:
        """Iterate over pages of the jobs that are done, with their Unix times. A page may be empty."""

    async def mark_done(self, name: str, done: float) -> None:
        """Record that a job is done."""

    async def raise_tokens(self, name: str, token: int) -> None:
        """Make all later tokens of a lock higher than this one."""


class ActorImports(Protocol):
    """The rules of the stores in which actors by key keep their state."""

    def prepare(self, value: Value) -> Sequence[Value]:
        """Return what to write for a value of an archive, in order. The value itself comes last."""

    async def announce(self, stores: Iterable[str]) -> None:
        """Notify all members that these stores were changed from outside their actors."""


class _Locks(Protocol):
    history: LockHistory


class _Actors(Protocol):
    imports: ActorImports


class BackupHost(Host, Protocol):
    """An open node."""

    locks: _Locks
    actors: _Actors
