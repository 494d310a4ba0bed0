"""``clusterkit store watch``: print the keys of a store, and their changes as they happen.

Each event is a line on a terminal, or a JSON object with ``type`` in a pipe. If the connection breaks, the reason goes
to stderr and the watch restarts with `Resynced`. The command exits as soon as the reader of the pipe does.
"""

from collections.abc import Callable, Mapping
from typing import Any

from clusterkit.base.text import one_line
from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.follow import ReconnectingSession, reconnect
from clusterkit.cli.ask.output import print_failure, short_json, wants_json
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.commands.monitor import counting, run_stream
from clusterkit.node.admin.replies.stores import WatchEvent

_WAIT = 4.0  # seconds that the node waits for a change
_NONE = 0  # no watch has this number, so the node starts a new one
_COUNTED = ("KeyPut", "KeyDeleted")


def watch_store(settings: Settings, store: str, options: Mapping[str, Any], count: int | None) -> None:
    """Print events until Ctrl-C, or until ``count`` keys and changes have been printed."""
    settings.speaks_json = wants_json(settings.output)
    run_stream(
        settings, lambda connection: _follow(connection, store, options, counting(settings, as_line, count, _COUNTED))
    )


async def _follow(
    connection: ReconnectingSession, store: str, options: Mapping[str, Any], show: Callable[[WatchEvent], None]
) -> None:
    """Show each event. A connection failure is fatal only for the first request."""
    asked = {**options, "wait": _WAIT}
    while True:
        try:
            answer = await connection.call("store", "watch", store, asked, wait=_WAIT)
        except Failure as failure:
            if "watch" not in asked or not failure.is_transient:
                raise
            print_failure(f"{failure.message}; trying again")
            await reconnect(connection)
            asked["watch"] = _NONE  # an answer may have been lost
            continue
        asked["watch"] = answer["watch"]
        for event in answer["events"]:
            show(event)


def as_line(event: WatchEvent) -> str:
    """Format an event as a line.

    >>> as_line({"type": "KeyPut", "key": "ada", "value": {"pears": 2}, "version": "1"})
    'KeyPut      ada  {"pears": 2}'
    >>> as_line({"type": "KeyDeleted", "key": "ada", "expired": True}), as_line({"type": "Synced"})
    ('KeyDeleted  ada  (expired)', 'Synced')
    """
    kind = one_line(str(event["type"]))
    if "key" not in event:
        return kind
    value = short_json(event["value"]) if "value" in event else "(expired)" if event.get("expired") else ""
    return f"{kind:<10}  {one_line(event['key'])}  {value}".rstrip()
