"""The private parts of dataclasses, Sentry's SDK, Django and asyncpg that clusterkit needs."""

import sys
from contextlib import suppress
from importlib import import_module
from traceback import walk_stack, walk_tb
from typing import Any

_inherited: list[object] = []  # Django's connections in a forked child, so that no finalizer closes them

# -- dataclasses


def is_init_var(field: Any) -> bool:
    """Return whether a field is an `InitVar`, whose value no object keeps. There is no public test for that."""
    return repr(getattr(field, "_field_type", None)) == "_FIELD_INITVAR"


# -- Sentry


def is_request_scope(scope: Any) -> bool:
    """Return whether a Sentry scope belongs to a request, judged by whether it has a name or a user.

    Sentry's integrations give such a scope a name, and programs give it a user.
    """
    return bool(getattr(scope, "_name", None) or getattr(scope, "_user", None))


def empty_scope_like(scope: Any) -> Any:
    """Return a new scope of the same kind, with the same client."""
    empty = type(scope)(getattr(scope, "_type", None))
    empty.client = scope.client
    return empty


def contents_of_scope(scope: Any) -> dict[str, Any]:
    """Return the ``user``, ``tags``, ``contexts``, ``extras`` and ``breadcrumbs`` of a scope."""
    contents = {part: getattr(scope, f"_{part}", None) for part in ("user", "tags", "contexts", "extras")}
    return contents | {"breadcrumbs": list(getattr(scope, "_breadcrumbs", ()))}


# -- Django


def is_added_by_test_case(block: Any) -> bool:
    """Return whether an ``atomic`` block is one of those that ``TestCase`` puts around each test."""
    return bool(getattr(block, "_from_testcase", False))


def has_own_orm_thread(current_thread: object) -> bool:
    """Return whether the queries of this coroutine run in a thread that exists, and belongs to its request or job.

    That is the thread which waits in ``async_to_sync``, or else the thread of a ``ThreadSensitiveContext`` while it is
    idle. A busy one may be running a blocking view that has started this coroutine, and waits for it.
    """
    asgiref = import_module("asgiref.sync")
    if (waiting := getattr(asgiref.AsyncToSync.executors, "current", None)) is not None:
        # A task may outlive its view, and a view may call ``asyncio.run``.
        return not waiting._broken and waiting._work_thread is not current_thread

    bridge = asgiref.SyncToAsync
    context = bridge.thread_sensitive_context.get(None)
    for thread in getattr(context and bridge.context_to_thread_executor.get(context), "_threads", ()):
        if (top := sys._current_frames().get(thread.ident)) is not None:
            return all(frame.f_code is not bridge.thread_handler.__code__ for frame, _ in walk_stack(top))
    return False


def delete_without_signals(rows: Any, alias: str) -> None:
    """Delete the rows of a query set with one statement, and send no ``post_delete``."""
    rows._raw_delete(alias)


def return_value_of(result: Any) -> Any:
    """Return the value in a ``TaskResult``, whatever its status is."""
    return result._return_value


def set_return_value(result: Any, value: object) -> None:
    """Put a value into a ``TaskResult``, which is frozen, as Django's own back ends do."""
    object.__setattr__(result, "_return_value", value)


def has_threads(executor: object) -> bool:
    """Return whether this is a ``ThreadPoolExecutor`` that has started a thread."""
    return bool(getattr(executor, "_threads", None))


def forget_django_connections() -> None:
    """In a forked child, drop the parent's connections and pools. Closing them would end the parent's sessions."""
    if "django.db" in sys.modules:
        connections = import_module("django.db").connections
        _inherited.append(vars(connections).pop("_connections"))
        vars(connections)["_connections"] = import_module("asgiref.local").Local(thread_critical=True)
    for engine in ("postgresql", "oracle"):
        wrapper = getattr(sys.modules.get(f"django.db.backends.{engine}.base"), "DatabaseWrapper", None)
        pools = getattr(wrapper, "_connection_pools", {})
        _inherited.extend(pools.values())
        pools.clear()


# -- asyncpg


def local_host_of(connection: Any) -> str:
    """Return the address of this end of a connection. The server may see a pooler or a NAT gateway instead."""
    transport = getattr(connection, "_transport", None)
    address = None if transport is None else transport.get_extra_info("sockname")
    return str(address[0]) if isinstance(address, tuple) else ""


def cancel_tls_negotiation(error: BaseException) -> None:
    """Cancel the future for the server's answer about TLS, given the exception of a cancelled ``connect``.

    If the socket has only just connected, asyncpg forgets that future, and asyncio would log "Future exception was
    never retrieved". Only the traceback still leads to it.
    """
    for frame, _ in walk_tb(error.__traceback__):
        with suppress(KeyError, AttributeError):
            frame.f_locals["protocol"].on_data.cancel()
