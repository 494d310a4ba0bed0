"""``clusterkit publish`` and ``clusterkit subscribe``: send a message to a topic, and print a topic's messages."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.failure import ExitCode, Failure, older_release, usage
from clusterkit.cli.ask.output import print_failure, to_json, wants_json
from clusterkit.cli.ask.session import answer, client_of
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted
from clusterkit.cli.commands.actors import read_json
from clusterkit.core.text import one_line, without_controls
from clusterkit.errors import ConfigError
from clusterkit.topics.names import check_topic, is_pattern

if TYPE_CHECKING:
    from clusterkit.cli.ask.follow import Wire
    from clusterkit.cli.ask.request import NodeSession

Fields = Mapping[str, Any]
_SHARE = 0.6  # fraction of the remaining time for which the node waits for other nodes
_WAIT = 4.0  # seconds that the node waits for a message
_LOST = (ExitCode.UNREACHABLE, ExitCode.TIMEOUT)  # failures after which the command subscribes again
_ENDED = 0  # no subscription has this number, so the node starts a new one and reports a gap


def _check(topic: str, single: str = "") -> None:
    """Raise `Failure` for an invalid name. If ``single`` names a feature, a pattern is invalid too."""
    try:
        check_topic(topic)
    except ConfigError as error:
        raise usage(str(error)) from None
    if single and is_pattern(topic):
        raise usage(f"{topic!r} is a pattern, but {single} needs one topic", "name a topic without *")


@click.command(context_settings={"ignore_unknown_options": True})  # -5 is a value
@click.argument("topic")
@click.argument("value", metavar="JSON")
@click.pass_obj
def publish(settings: Settings, topic: str, value: str) -> int:
    """Publish a value to a topic, and show the nodes that it has reached. Use - to read the value from stdin.

    The exit code is 1 if a node that may have subscribers did not confirm the message in time.
    """
    _check(topic, "publishing")
    data = read_json(value)

    async def request(session: "NodeSession") -> Any:
        return await session.call_newer("publish", topic, data, session.left * _SHARE)

    return ExitCode.REFUSED if answer(settings, request, show_sent)["missed"] else ExitCode.OK


def show_sent(data: Fields) -> str:
    """Format the result of publishing.

    >>> show_sent({"reached": ["a", "b"], "missed": ["c"]}), show_sent({"reached": [], "missed": []})
    ('reached subscribers on a, b; not confirmed by c', 'published, but there are no subscribers')
    """
    labels = {"reached": "reached subscribers on", "missed": "not confirmed by"}
    parts = [f"{label} {', '.join(data[field])}" for field, label in labels.items() if data[field]]
    return one_line("; ".join(parts)) or "published, but there are no subscribers"


@click.command()
@click.argument("topic")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N messages.")
@click.option("--history", type=click.IntRange(0), default=0, metavar="N", help="Start with up to N kept messages.")
@click.pass_obj
def subscribe(settings: Settings, topic: str, count: int | None, history: int) -> None:
    """Print the messages of a topic, or of a pattern such as 'room:*', until Ctrl-C.

    Each message is a line on a terminal, or a JSON object in a pipe. If the connection breaks, the command subscribes
    again and reports the gap.
    """
    from clusterkit.cli.ask.follow import Wire, closing, run_following
    from clusterkit.cli.commands.monitor import Enough, while_read

    settings.speaks_json = wants_json(settings.output)
    _check(topic, "--history" if history else "")
    left = count

    def show(message: Fields) -> None:
        nonlocal left
        click.echo(to_json(message) if settings.speaks_json else as_line(message))
        if left is not None and message["type"] == "Message":
            left -= 1
            if not left:
                raise Enough

    wire = Wire(client_of(settings), settings.timeout, settings.node)
    with suppress(Enough):
        run_following(closing(wire, while_read(_follow(wire, topic, history, show, is_chosen=bool(settings.node)))))


async def _follow(wire: "Wire", topic: str, history: int, show: Callable[[Fields], None], *, is_chosen: bool) -> None:
    """Show each message. A connection failure is fatal only for the first request."""
    from clusterkit.cli.ask.follow import reconnect

    member, page = await _begin(wire, [topic, None, history], is_chosen=is_chosen)
    click.echo(f"subscribed to {without_controls(topic)}", err=True)
    while True:
        for message in page["messages"]:
            show(message)
        number, page = page["subscription"], {}
        while not page:
            try:
                if number == _ENDED:  # an answer may have been lost
                    member, page = await _begin(wire, [topic, _ENDED, 0], is_chosen=is_chosen)
                else:
                    page = await _read(wire, member, [topic, number, 0, _WAIT])
            except Failure as failure:
                if failure.exit_code not in _LOST:
                    raise
                print_failure(f"{failure.message}; trying again")
                await reconnect(wire)
                number = _ENDED


async def _begin(wire: "Wire", arguments: list[Any], *, is_chosen: bool) -> tuple[str | None, Fields]:
    """Subscribe on the connected node or, if it is too old and the user has not chosen it, on another member."""
    from clusterkit.admin.client import is_unknown_request

    members: list[str | None] = [None]
    for member in members:
        try:
            return member, await _read(wire, member, arguments)
        except Failure as failure:
            if failure.__cause__ is None or not is_unknown_request(failure.__cause__):
                raise
        if member is None and not is_chosen:
            members += [
                other["name"] for other in await wire.call("members") if other["state"] == "alive" and not other["self"]
            ]
    raise older_release((await wire.call("ping"))["name"], is_chosen=is_chosen)


async def _read(wire: "Wire", member: str | None, arguments: list[Any]) -> Fields:
    request = (
        ("subscribe", *arguments)
        if member is None
        else ("through", member, "subscribe", arguments, wire.timeout + _WAIT)
    )
    page: Fields = await wire.call(*request, wait=_WAIT)
    return page


def as_line(message: Fields) -> str:
    """Format a message or a gap as a line.

    >>> as_line({"type": "Message", "topic": "room", "sender": "a", "at": 0.0, "value": {"text": "hi"}})[10:]
    'room  a  {"text": "hi"}'
    >>> as_line({"type": "Lagged", "missed": 3})
    '(3 messages missed)'
    """
    if message["type"] == "Lagged":
        return f"({counted(message['missed'], 'message')} missed)" if message["missed"] else "(messages may be missing)"
    value = to_json(message["value"]) if "value" in message else f"({message['omitted']:,} bytes, not shown)"
    at = datetime.fromtimestamp(message["at"]).astimezone()
    return f"{at:%H:%M:%S}  {without_controls(message['topic'])}  {one_line(message['sender'])}  {value}"
