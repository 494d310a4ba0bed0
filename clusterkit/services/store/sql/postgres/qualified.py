"""`Qualified`: a connection whose statements find clusterkit's tables in one schema, whatever its search path is.

Behind a pooler a session cannot keep a search path: the next statement may go to another server connection, and other
programs would inherit the setting. So a statement names the schema of its tables and routines. The routines name no
schema, so that they can be moved and restored anywhere. Their first parameter sets the search path as a side effect,
until the end of the transaction. None of this costs a round trip.
"""

import re
from functools import lru_cache
from typing import Any

_TABLES = "meta|entry|change|request|waiting|job(?:_time)?(?:_summary)?|disposable|outbox"
_ROUTINES = "commit|add|assume|share"
_NAME = re.compile(
    rf"""(?P<literal>(?<=to_regclass\(')|(?<=to_regproc\(')|(?<=')(?=\w+'::regclass))clusterkit_\w+
    | (?<![\w.'"])clusterkit_(?:{_TABLES}|{_ROUTINES})\b(?!\.clusterkit_)""",
    re.VERBOSE,
)
_FIRST_PARAMETER = re.compile(rf"(clusterkit_(?:{_ROUTINES})\([^$]*)\$1\b")


class Qualified:
    """The methods of the driver's connection ``raw`` that run statements."""

    def __init__(self, raw: Any, schema: str) -> None:
        self._raw, self._schema = raw, schema

    async def prepare(self, sql: str, *, name: str) -> Any:
        """Prepare a statement."""
        return await self._raw.prepare(qualify(sql, self._schema), name=name)

    async def fetchrow(self, sql: str, *arguments: Any) -> Any:
        """Run a statement, and return its first row or None."""
        return await self._raw.fetchrow(qualify(sql, self._schema), *arguments)

    async def execute(self, sql: str, *arguments: Any) -> None:
        """Run a statement. Without ``arguments`` there may be several, which are one transaction."""
        if arguments:
            await self.fetchrow(sql, *arguments)
        else:
            await self._raw.execute(f"SELECT {put_first(self._schema, is_local=True)}; {sql}")


@lru_cache(1_024)
def qualify(sql: str, schema: str) -> str:
    """Return a statement that uses the tables and routines of ``schema``.

    >>> print(qualify("SELECT 'clusterkit_job', 'clusterkit_meta'::regclass FROM clusterkit_entry", "a"))
    SELECT 'clusterkit_job', '"a".clusterkit_meta'::regclass FROM "a".clusterkit_entry
    """
    prefix = f"{quote(schema)}."
    in_literal = prefix.replace("'", "''")
    parameter = f"CASE WHEN {put_first(schema, is_local=True)} <> '' THEN $1::bytea END"
    sql = _FIRST_PARAMETER.sub(lambda found: found[1] + parameter, sql)
    return _NAME.sub(lambda found: (prefix if found["literal"] is None else in_literal) + found[0], sql)


def put_first(schema: str, *, is_local: bool) -> str:
    """Return an expression that puts a schema before the search path of the session, or only of the transaction."""
    path = f"{text_of(quote(schema))} || ', ' || current_setting('search_path')"
    return f"set_config('search_path', rtrim({path}, ', '), {is_local})"


def text_of(value: str) -> str:
    """Return an expression for any text, for a statement that cannot have a parameter."""
    return f"convert_from(decode('{value.encode().hex()}', 'hex'), 'UTF8')"


def quote(name: str) -> str:
    """Return a name as a quoted identifier."""
    return '"' + name.replace('"', '""') + '"'
