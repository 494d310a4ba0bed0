"""Runs statements that have more parameters than SQLite allows. Before version 3.32, the default limit is 999.

The surplus values go into a temporary table, and the statement reads them from there. It remains one statement, so it is
still atomic, and still holds SQLite's write lock only while it runs.
"""

import sqlite3
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

_ALWAYS_ALLOWED = 100


def execute(db: sqlite3.Connection, sql: str, parameters: Sequence[Any]) -> sqlite3.Cursor:
    """Run a statement with any number of parameters. Each ``?`` in its text must be one of them."""
    if len(parameters) <= _ALWAYS_ALLOWED or len(parameters) <= (limit := parameter_limit(db)):
        return db.execute(sql, parameters)
    db.execute("CREATE TEMP TABLE IF NOT EXISTS clusterkit_parameter (place INTEGER PRIMARY KEY, value)")
    db.execute("DELETE FROM temp.clusterkit_parameter")
    for first in range(limit, len(parameters), limit):  # an empty table numbers its rows from 1
        values = parameters[first : first + limit]
        rows = ", ".join(["(?)"] * len(values))
        db.execute(f"INSERT INTO temp.clusterkit_parameter (value) VALUES {rows}", values)  # noqa: S608 - only marks
    return db.execute(_with_table(sql, limit), parameters[:limit])


def parameter_limit(db: sqlite3.Connection) -> int:
    """Return how many parameters a statement may have."""
    return db.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)


@lru_cache(16)
def _with_table(sql: str, limit: int) -> str:
    """Return ``sql`` with each parameter after the first ``limit`` replaced by a read from a temporary table.

    The plus sign in that read removes the column's affinity, because a parameter has no affinity either.
    """
    parts = sql.split("?")
    read = "(SELECT +value FROM temp.clusterkit_parameter WHERE place = {}){}"
    return "?".join(parts[: limit + 1]) + "".join(read.format(*part) for part in enumerate(parts[limit + 1 :], 1))
