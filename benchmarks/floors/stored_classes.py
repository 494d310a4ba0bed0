"""The actors, shards and jobs of `benchmarks.floors.stored`, each with the annotation of one value."""

from functools import cache
from typing import Any, get_args

from benchmarks.floors.peers import TIMEOUT
from benchmarks.floors.values import VALUES, value_of
from clusterkit import GenServer, call, job


@cache
def log_class(name: str) -> Any:
    """Return a class of actors by key whose state is the value, which must be a list."""
    hint: Any = VALUES[name].hint
    item_hint: Any = get_args(hint)[0]

    class Log(GenServer):
        entries: hint

        @call(timeout=TIMEOUT)
        async def reset(self) -> None:
            self.entries = VALUES[name].make()

        @call(timeout=TIMEOUT)
        async def append(self, entry: item_hint) -> None:
            self.entries.append(entry)

        @call(timeout=TIMEOUT)
        async def has_grown_by(self, count: int) -> bool:
            return bool(self.entries == value_of(name) + value_of(name)[:1] * count)

    return Log


@cache
def shard_class(name: str) -> Any:
    """Return a class of shards. A row has a serial number beside the value, because an unchanged row is not written."""
    from clusterkit import Shard  # noqa: PLC0415 - the tree of ``--against`` may have no shards

    hint: Any = VALUES[name].hint

    class Table(Shard[tuple[int, hint]]):
        @call(timeout=TIMEOUT)
        async def write(self, key: str, serial: int, value: hint) -> None:
            self.rows[key] = serial, value

        @call(timeout=TIMEOUT)
        async def read(self, key: str) -> hint:
            return self.rows[key][1]

    return Table


@cache
def echo_job(name: str) -> Any:
    """Return a job whose result is its argument."""
    hint: Any = VALUES[name].hint

    @job(name=name)
    async def echo(value: hint) -> hint:
        return value

    return echo
