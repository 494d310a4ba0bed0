r"""The table ``clusterkit_disposable``, which has the entries of all disposable stores of a PostgreSQL database.

It is unlogged: a commit that changes nothing else waits for no disk and no standby, and a crash or a failover empties
it. A key is ``<store>\0<key>``. An entry has either a ``number`` or a ``value``. Only the key has an index, so that an
update can stay in its page.

This module does not import the driver, because ``clusterkit store ddl`` works without it.
"""

TABLE_NAME = "clusterkit_disposable"


def create_table(prefix: str = "") -> str:
    """Return the statement that creates the table if it is missing. ``prefix`` is a quoted schema and a dot."""
    return f"""
CREATE UNLOGGED TABLE IF NOT EXISTS {prefix}{TABLE_NAME} (
    key bytea PRIMARY KEY, version bigint NOT NULL, written float8 NOT NULL, expires float8, number bigint, value bytea
) WITH (fillfactor = 90);
"""
