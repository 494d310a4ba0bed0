"""`LocalStore` beside plain sqlite3 from the standard library: durable puts and gets a second, in one run.

    python -m benchmarks.store.local                       # half a minute
    python -m benchmarks.store.local --folder /mnt/disk    # on another disk

Both write 100 bytes for each put, in WAL mode with ``synchronous=FULL``, so a put has returned when it is on disk. Plain
sqlite3 commits each put in the thread that asks for it: it has no more than one caller, and blocks the loop. Rounds
alternate; the figures are medians.
"""

import argparse
import asyncio
import sqlite3
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median

from benchmarks.side_by_side import machine
from clusterkit.store.local import LocalStore

VALUE = bytes(100)
KEYS = 1_000
CALLERS = 64
Measure = Callable[[float], Awaitable[float]]


class Plain:
    """A table of keys and values."""

    def __init__(self, path: Path) -> None:
        self.db = sqlite3.connect(path, isolation_level=None)
        self.db.execute("PRAGMA journal_mode = WAL")
        self.db.execute("PRAGMA synchronous = FULL")
        self.db.execute("CREATE TABLE item (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID")

    async def put(self, key: str) -> None:
        """Write a value to disk."""
        self.db.execute("INSERT OR REPLACE INTO item VALUES (?, ?)", (key, VALUE))

    async def get(self, key: str) -> None:
        """Read a value."""
        self.db.execute("SELECT value FROM item WHERE key = ?", (key,)).fetchone()


def rate(call: Callable[[str], Awaitable[object]], callers: int = 1) -> Measure:
    """Return a function that lets callers call for some seconds, and returns the calls a second."""

    async def measure(seconds: float) -> float:
        start = time.perf_counter()

        async def repeat(caller: int) -> int:
            count = 0
            while time.perf_counter() - start < seconds:
                await call(f"key-{(caller + count * callers) % KEYS}")
                count += 1
            return count

        counts = await asyncio.gather(*(repeat(caller) for caller in range(callers)))
        return sum(counts) / (time.perf_counter() - start)

    return measure


async def main(folder: Path, rounds: int, seconds: float) -> None:
    plain = Plain(folder / "plain.sqlite")
    async with LocalStore(folder / "store.sqlite") as store:
        contestants = {
            "put, 1 caller, sqlite3": rate(plain.put),
            "put, 1 caller, LocalStore": rate(lambda key: store.put(key, VALUE)),
            f"put, {CALLERS} callers, LocalStore": rate(lambda key: store.put(key, VALUE), CALLERS),
            "get, sqlite3": rate(plain.get),
            "get, LocalStore": rate(store.get),
        }
        results: dict[str, list[float]] = {name: [] for name in contestants}
        for _ in range(rounds):
            for name, measure in contestants.items():
                results[name].append(await measure(seconds))
    plain.db.close()
    print(machine())
    for name, rates in results.items():
        print(f"{name:28} {median(rates):10,.0f} a second  (rounds: {min(rates):,.0f} to {max(rates):,.0f})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", help="where to write the files; the default is the system's folder for such files")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.folder) as made:
        asyncio.run(main(Path(made), options.rounds, options.seconds))
