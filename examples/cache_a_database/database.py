"""The slow database behind the cache. A cache server calls `load` for a key that no server has yet."""

import os
import sqlite3
import time
from contextlib import closing

SLOW = 0.2  # seconds that a query takes


def load(student: str) -> int:
    """Query one score. This is a plain function, so it runs in a thread and may block."""
    time.sleep(SLOW)  # this is what makes it slow
    with closing(sqlite3.connect(os.environ["SCORES_DATABASE"])) as database, database:
        database.execute("PRAGMA synchronous = OFF")  # the query log need not wait for the disk
        database.execute("INSERT INTO asked VALUES (?)", [student])
        found = database.execute("SELECT score FROM scores WHERE student = ?", [student]).fetchone()
    if found is None:
        raise KeyError(student)  # this tells the cache that the key does not exist
    score: int = found[0]
    return score
