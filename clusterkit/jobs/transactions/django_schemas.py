"""Where workers find Django's outbox, whatever tenant the caller has selected.

With a schema for each tenant, the routers' answers and the search path depend on the calling thread. Workers read the
outbox in a thread that has selected no tenant, so both are looked up in a new thread here.
"""

import sys
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from functools import cache
from threading import Thread
from typing import Any

_SCHEMAS = """
    SELECT nspname, pg_table_is_visible(pg_class.oid) FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relname = %s"""


def without_tenant[T](work: Callable[[], T]) -> T:
    """Call a function in a new thread and context, and close the connections that it opens."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            outcome.set_exception(error)
        sys.modules["django.db"].connections.close_all()

    thread = Thread(target=Context().run, args=(run,), name="clusterkit/outbox", daemon=True)
    thread.start()
    thread.join()
    return outcome.result()


def schema_of_workers(table: str, alias: str, cursor: Any) -> str | None:
    """Return the schema in which workers find a table of PostgreSQL, or None. ``cursor`` is the caller's."""

    def visibility(cursor: Any) -> dict[str, bool]:
        cursor.execute(_SCHEMAS, [table])
        return dict(cursor.fetchall())

    def visibility_for_workers() -> dict[str, bool]:
        with sys.modules["django.db"].connections[alias].cursor() as own:
            return visibility(own)

    found = visibility(cursor)
    # One visible table needs no other connection, which would miss it until its migration is committed.
    if found and list(found.values()) != [True]:
        found = without_tenant(visibility_for_workers)
    return next((schema for schema, is_visible in found.items() if is_visible), None)


@cache
def model_in(schema: str, model: Any) -> Any:
    """Return a copy of a model whose queries name a schema. It is in no registry of the project."""
    options = model._meta  # noqa: SLF001 - public in Django
    quoted = schema.replace('"', '""')
    place = {"apps": type(options.apps)(), "app_label": options.app_label}
    meta = type("Meta", (), {**place, "db_table": f'"{quoted}"."{options.db_table}"'})
    fields = {field.name: field.clone() for field in options.fields}
    return type(model)(model.__name__, model.__bases__, {"__module__": __name__, "Meta": meta, **fields})
