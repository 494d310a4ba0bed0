"""`LocalStore` compared with the standard library's sqlite3: ``python -m benchmarks.store.local``.

Both write values of 100 bytes in WAL mode with ``synchronous=FULL``, so a put returns when it is on disk. Plain sqlite3
commits each put in the calling thread, so its callers cannot overlap. Set ``TMPDIR`` to measure another disk.
"""

import asyncio
import sqlite3
import tempfile
from contextlib import closing
from functools import partial
from itertools import cycle
from pathlib import Path

from benchmarks import report
from benchmarks.side_by_side import rate, take_turns
from clusterkit.store.local import LocalStore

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

    async def get(self, key: str) -> None:
        """Read a value."""
        self.db.execute("SELECT value FROM item WHERE key = ?", (key,)).fetchone()


async def compare(folder: Path, rounds: int, seconds: float) -> str:
    """Return the table."""
    with closing(sqlite3.connect(folder / "plain.sqlite", isolation_level=None)) as db:
        async with LocalStore(folder / "store.sqlite") as store:
            plain, keys = Plain(db), cycle(KEYS)
            puts = [partial(put, value=VALUE) for put in (store.put, plain.put)]
            for put in puts:
                await rate(put, KEYS, 60.0, callers=64)
            rows = {"put, one caller": (puts, 1), "put, 64 callers": (puts, 64), "get": ((store.get, plain.get), 1)}
            contestants = {
                (label, side): partial(rate, call, keys, seconds, callers=callers if side == "ours" else 1)
                for label, (calls, callers) in rows.items()
                for side, call in zip(("ours", "theirs"), calls, strict=True)
            }
            turns = await take_turns(contestants, rounds)
    cells = [[label, *turns.cells((label, "ours"), (label, "theirs"))] for label in rows]
    return report.markdown(["per second", "`LocalStore`", "sqlite3", "ratio"], cells)


def main() -> None:
    options = report.parser(__doc__, rounds=51, seconds=0.05).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        table = asyncio.run(compare(Path(folder), options.rounds, options.seconds))
    report.publish("local-store", table, options, [f"SQLite {sqlite3.sqlite_version}"])


if __name__ == "__main__":
    main()
