"""The table in PostgreSQL into which applications insert jobs in their own transactions. It is created on first use."""

from clusterkit.services.store.sql.postgres.own_schema import in_default_schema
from clusterkit.services.store.sql.postgres.qualified import quote

OUTBOX_TABLE_NAME = "clusterkit_outbox"
OUTBOX_TABLE = f"""
CREATE TABLE IF NOT EXISTS {OUTBOX_TABLE_NAME} (
    id text COLLATE "C" PRIMARY KEY, job_id text NOT NULL, record bytea NOT NULL, mark text NOT NULL DEFAULT ''
);
"""


def outbox_ddl(schema: str = "", role: str = "") -> str:
    """Return the statements that create the table, optionally in a given schema, and let a role use it."""
    table = f"{quote(schema)}.{OUTBOX_TABLE_NAME}" if schema else OUTBOX_TABLE_NAME
    grant = f"\nGRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {quote(role)};" if role else ""
    statements = OUTBOX_TABLE.strip().replace(OUTBOX_TABLE_NAME, table) + grant
    return statements if schema else in_default_schema(statements, role)
