"""The tables of a SQLite database, and how a file is recognised as ours. The functions block."""

import sqlite3
from pathlib import Path

from clusterkit.core.disk.sqlite import sync_directory, transaction
from clusterkit.errors import StoreError
from clusterkit.services.store.sql.dialect import SCHEMA_VERSION

_APPLICATION = 0x636B6462  # "ckdb"
_TABLES = {"clusterkit_meta", "clusterkit_entry", "clusterkit_change", "clusterkit_request"}
# The indexes of jobs, which are added on first use:
_JOB_TABLES = {"clusterkit_job", "clusterkit_job_summary", "clusterkit_job_time", "clusterkit_job_time_summary"}
_SCHEMA = (
    "CREATE TABLE clusterkit_meta (schema_version INTEGER NOT NULL, id TEXT NOT NULL)",
    """CREATE TABLE clusterkit_entry (
        key BLOB PRIMARY KEY, version BLOB NOT NULL, expires REAL, value BLOB NOT NULL
    )""",
    "CREATE INDEX clusterkit_entry_expires ON clusterkit_entry (expires) WHERE expires IS NOT NULL",
    """CREATE TABLE clusterkit_change (
        stamp INTEGER PRIMARY KEY, written REAL NOT NULL, key BLOB NOT NULL, request BLOB NOT NULL, expires REAL,
        expired INTEGER NOT NULL, value BLOB
    )""",
    "CREATE TABLE clusterkit_request (stamp INTEGER PRIMARY KEY, id BLOB NOT NULL UNIQUE)",
    """CREATE TRIGGER clusterkit_apply AFTER INSERT ON clusterkit_change BEGIN
        INSERT INTO clusterkit_request VALUES (NEW.stamp, NEW.request);
        DELETE FROM clusterkit_entry WHERE NEW.value IS NULL AND key = NEW.key;
        INSERT INTO clusterkit_entry SELECT NEW.key, NEW.request, NEW.expires, NEW.value WHERE NEW.value IS NOT NULL
            ON CONFLICT (key) DO UPDATE SET version = excluded.version, expires = excluded.expires, value = excluded.value;
    END""",
)


def is_prepared(db: sqlite3.Connection, path: Path) -> bool:
    """Return whether a file needs no `prepare`. Raises `StoreError` for the database of another program."""
    marks = db.execute("SELECT * FROM pragma_application_id, pragma_journal_mode").fetchall()
    return _has_tables(db, path) and marks == [(_APPLICATION, "wal")]


def check_used(db: sqlite3.Connection, path: Path) -> None:
    """Raise `StoreError` unless a file has our tables."""
    if not _has_tables(db, path):
        raise StoreError(f"{path} has no tables of clusterkit, so no member has used it")


def _has_tables(db: sqlite3.Connection, path: Path) -> bool:
    """Return whether the file has our tables, and False if it is empty. Raise `StoreError` for any other file."""
    [(application,)] = db.execute("PRAGMA application_id")
    tables = {name for (name,) in db.execute("SELECT tbl_name FROM sqlite_master WHERE name NOT GLOB 'sqlite_*'")}
    is_unmarked = not application and (not tables or tables - _JOB_TABLES == _TABLES)  # .dump leaves the id out
    if application != _APPLICATION and not is_unmarked:
        raise StoreError(
            f"{path} is the database of another program, whose writes would not take clusterkit's write lock:"
            " give clusterkit its own file"
        )
    return bool(tables)


def prepare(db: sqlite3.Connection, path: Path, new_id: str) -> None:
    """Switch a file to WAL mode, and create its tables if it has none. Call it under the writers' lock."""
    if db.execute("PRAGMA journal_mode = WAL").fetchone()[0] != "wal":
        raise StoreError(f"{path} cannot use a write-ahead log: put it on a local disk")
    with transaction(db):
        if not _has_tables(db, path):
            for statement in _SCHEMA:
                db.execute(statement)
            db.execute("INSERT INTO clusterkit_meta VALUES (?, ?)", (SCHEMA_VERSION, new_id))
        db.execute(f"PRAGMA application_id = {_APPLICATION}")
    sync_directory(path.parent)
