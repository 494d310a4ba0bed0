"""Runs statements that are written for PostgreSQL on SQLite."""

import re
import sqlite3
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any

from clusterkit.core.disk.parameters import execute
from clusterkit.services.store.sql.dialect import IN_SLOTS
from clusterkit.services.store.sql.lane import MAX_BATCH

_WINDOW_FUNCTIONS = (3, 25, 0)  # the version that has introduced them
_RUNNING_SUM = re.compile(
    r"SELECT (\w+), sum\(size\) OVER \(ORDER BY \1\) - size AS earlier FROM (\(.*?\)) AS sizes", re.DOTALL
)
_RUNNING_SUM_BY_JOIN = r"""SELECT one.\1 AS \1, sum(other.size) - one.size AS earlier
    FROM \2 AS one JOIN \2 AS other ON other.\1 <= one.\1 GROUP BY one.\1"""


def run_shared(db: sqlite3.Connection, sql: str, arguments: Sequence[Any], time: float = 0.0) -> sqlite3.Cursor:
    """Run a statement that is written as for PostgreSQL. ``time`` is the value of ``NOW``."""
    groups = [arg if type(arg) is list else [arg] for arg in (time, *arguments)]
    text, places = _translate(sql, tuple(map(len, groups[1:])))
    return execute(db, text, parameters_of(chain(*[groups[place] for place in places])))


@lru_cache(4 * MAX_BATCH)
def _translate(sql: str, lengths: tuple[int, ...]) -> tuple[str, tuple[int, ...]]:
    """Rewrite a shared statement for SQLite, given the number of values in each argument.

    Also return the numbers of the arguments in the order of their use; 0 is the time.

    >>> _translate("SELECT NOW WHERE a = ANY($1) AND b < $2", (2, 1))
    ('SELECT ? WHERE a IN (?, ?) AND b < ?', (0, 1, 2))
    """
    if sqlite3.sqlite_version_info < _WINDOW_FUNCTIONS:
        sql = _RUNNING_SUM.sub(_RUNNING_SUM_BY_JOIN, sql)
    sql = sql.replace(IN_SLOTS, "in_slots(key, $3)")
    sql, places = sql.replace("= ANY(ARRAY(", "IN (SELECT * FROM ("), []

    def replace(match: re.Match[str]) -> str:
        places.append(place := int(match["list"] or match["single"] or 0))
        return f"IN ({', '.join('?' * lengths[place - 1])})" if match["list"] else "?"

    return re.sub(r"= ANY\(\$(?P<list>\d)\)|\$(?P<single>\d)|\bNOW\b", replace, sql), tuple(places)


def parameters_of(values: Iterable[Any]) -> list[Any]:
    """Convert `bytes` to `bytearray`, for which `sqlite3` does not search for an adapter.

    That search would take half the time of a small write.
    """
    return [bytearray(value) if type(value) is bytes else value for value in values]
