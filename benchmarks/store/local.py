"""`LocalStore` compared with the standard library's sqlite3: ``python -m benchmarks.store.local``.

Both write values of 100 bytes in WAL mode with ``synchronous=FULL``, so a put returns when it is on disk. Plain sqlite3
commits in the calling thread, so its callers cannot overlap. It is also measured with 64 puts in each transaction. Set
``TMPDIR`` to measure another disk.
"""

import asyncio
import sqlite3
import tempfile
from contextlib import closing
from functools import partial
from itertools import cycle
from pathlib import Path

from benchmarks import report
from benchmarks.side_by_side import Comparison, compare, rate, rate_in_batches
from clusterkit.services.store.local import LocalStore

VALUE = bytes(100)
KEYS = [f"key-{number}" for number in range(1_000)]


class Plain:
    """A table of keys and values."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")
        db.execute("CREATE TABLE item (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID")

    async def put(self, key: str, value: bytes) -> None:
        """Write a value to disk."""
        self.db.execute("INSERT OR REPLACE INTO item VALUES (?, ?)", (key, value))

    async def put_many(self, keys: list[str]) -> None:
        """Write some values to disk in one transaction."""
        self.db.execute("BEGIN")
        self.db.executemany("INSERT OR REPLACE INTO item VALUES (?, ?)", [(key, VALUE) for key in keys])
        self.db.execute("COMMIT")

    async def get(self, key: str) -> None:
        """Read a value."""
        self.db.execute("SELECT value FROM item WHERE key = ?", (key,)).fetchone()


async def measure(folder: Path, rounds: int, seconds: float) -> str:
    """Return the table."""
    with closing(sqlite3.connect(folder / "plain.sqlite", isolation_level=None)) as db:
        async with LocalStore(folder / "store.sqlite") as store:
            plain, keys = Plain(db), cycle(KEYS)
            put = partial(store.put, value=VALUE)
            await rate(put, KEYS, 60.0, callers=64)
            await plain.put_many(KEYS)
            turn = partial(rate, arguments=keys, seconds=seconds)
            single = {"sqlite3": partial(turn, partial(plain.put, value=VALUE))}
            batched = {"sqlite3 in batches": partial(rate_in_batches, plain.put_many, keys, seconds, size=64)}
            comparisons = [
                Comparison("put, one caller", partial(turn, put), single),
                Comparison("put, 64 callers", partial(turn, put, callers=64), {**single, **batched}),
                Comparison("get", partial(turn, store.get), {"sqlite3": partial(turn, plain.get)}),
            ]
            return await compare("per second", comparisons, rounds)


def main() -> None:
    options = report.parser(__doc__, rounds=51, seconds=0.05).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        table = asyncio.run(measure(Path(folder), options.rounds, options.seconds))
    report.publish("local-store", table, options, [f"SQLite {sqlite3.sqlite_version}"])


if __name__ == "__main__":
    main()
