"""``clusterkit monitor``: print a node's events as they happen.

Each event is a line on a terminal, or a JSON object with ``ts`` and ``type`` in a pipe, and is flushed immediately. If
the node restarts, the command reports that and continues. It exits as soon as the reader of the pipe does, without
waiting for the next event.
"""

import asyncio
import os
import stat
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import click

from clusterkit.cli.ask.event_lines import as_json, as_line
from clusterkit.cli.ask.follow import (
    CONNECTED,
    DISCONNECTED,
    MISSED,
    ReconnectingSession,
    closing,
    follow,
    run_following,
)
from clusterkit.cli.ask.output import to_json, wants_json
from clusterkit.cli.ask.session import client_of
from clusterkit.cli.ask.settings import Settings
from clusterkit.node.admin.replies.ring import Event
from clusterkit.node.admin.replies.stores import WatchEvent
from clusterkit.node.admin.replies.topics import MessageRow
from clusterkit.runtime import Tasks

_CONNECTION_EVENTS = (CONNECTED, DISCONNECTED, MISSED)
"""Events about the connection. They are not counted, and a filter moves them to stderr instead of hiding them."""


class Enough(Exception):
    """The last of ``--count`` events was printed."""


class Printer:
    """Prints up to ``count`` events that match the filters. Connection events that do not match go to ``aside``."""

    def __init__(
        self,
        printed: Callable[[Event], object],
        aside: Callable[[Event], object],
        types: Sequence[str] = (),
        nodes: Sequence[str] = (),
        count: int | None = None,
    ) -> None:
        self._print = printed
        self._aside = aside
        self._types = {kind.lower() for kind in types}
        self._nodes = set(nodes)
        self._left = count

    def wants(self, event: Event) -> bool:
        """Check whether an event passes the filters."""
        of_type = not self._types or event["type"].lower() in self._types
        return of_type and (not self._nodes or event.get("node") in self._nodes)

    def __call__(self, event: Event) -> None:
        """Print ``event`` if it passes the filters. Raises `Enough` once the requested number of events is printed."""
        if not self.wants(event):
            if event["type"] in _CONNECTION_EVENTS:
                self._aside(event)
            return
        self._print(event)
        if self._left is not None and event["type"] not in _CONNECTION_EVENTS:
            self._left -= 1
            if not self._left:
                raise Enough


@click.command()
@click.option(
    "--type",
    "types",
    multiple=True,
    metavar="TYPE",
    help="Print only events of this type, such as MemberDown; repeatable.",
)
@click.option("--node", "nodes", multiple=True, metavar="NAME", help="Print only events of this node; repeatable.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N events.")
@click.pass_obj
def monitor(settings: Settings, /, types: tuple[str, ...], nodes: tuple[str, ...], count: int | None) -> None:
    """Print the events about members, links and services that a node sees, as they happen.

    Connected, Disconnected and Missed describe monitor's own connection to the node, which is reopened if it breaks.
    """
    settings.speaks_json = wants_json(settings.output)

    def printed(event: Event) -> None:
        click.echo(to_json(as_json(event)) if settings.speaks_json else as_line(event))

    def aside(event: Event) -> None:
        click.echo(as_line(event), err=True)

    run_stream(settings, partial(follow, callback=Printer(printed, aside, types, nodes, count)))


def run_stream(settings: Settings, read: Callable[[ReconnectingSession], Coroutine[Any, Any, None]]) -> None:
    """Run ``read`` on a connection to the selected node, until Ctrl-C, `Enough`, or stdout's pipe is closed."""
    connection = ReconnectingSession(client_of(settings), settings.timeout, settings.node)
    with suppress(Enough):
        run_following(closing(connection, while_read(read(connection))))


def counting[E: Event | WatchEvent | MessageRow](
    settings: Settings, shown: Callable[[E], str], count: int | None, counted: Sequence[str]
) -> Callable[[E], None]:
    """Return a function that prints an event, and raises `Enough` after ``count`` events of ``counted`` types."""

    def show(event: E) -> None:
        nonlocal count
        click.echo(to_json(event) if settings.speaks_json else shown(event))
        if count is not None and event["type"] in counted:
            count -= 1
            if not count:
                raise Enough

    return show


async def while_read(work: Coroutine[Any, Any, None]) -> None:
    """Await ``work`` as long as stdout has a reader. Raises `BrokenPipeError` when the pipe is closed."""
    loop, tasks = asyncio.get_running_loop(), Tasks("monitor", logged=False)
    working = tasks.spawn(work, "events")
    gone: asyncio.Future[None] = loop.create_future()
    pipe = _pipe()
    if pipe is not None:  # the writing end of a pipe becomes readable when the other end is closed
        loop.add_reader(pipe, lambda: None if gone.done() else gone.set_result(None))
    try:
        await asyncio.wait({working, gone}, return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise BrokenPipeError
        working.result()
    finally:
        if pipe is not None:
            loop.remove_reader(pipe)
        await tasks.aclose()


def _pipe() -> int | None:
    with suppress(OSError, ValueError):  # closed, or not a file
        descriptor = sys.stdout.fileno()
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            return descriptor
    return None
