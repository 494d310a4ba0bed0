"""The commands about actors and services."""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.failure import ExitCode, Failure, usage
from clusterkit.cli.ask.output import to_json
from clusterkit.cli.ask.session import answer
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.stdin import read_stdin
from clusterkit.cli.ask.tables import counted, span, table
from clusterkit.cli.commands.keyed import ask_class, show_class
from clusterkit.cli.commands.ring import Node, addressed
from clusterkit.core.text import one_line
from clusterkit.errors import RemoteError

if TYPE_CHECKING:
    from clusterkit.cli.ask.question import NodeSession

_MARGIN = 0.2  # of the timeout, for the way there and back
_FAILURES: Mapping[str, tuple[ExitCode, str]] = {
    "CallTimeout": (ExitCode.TIMEOUT, "timeout"),
    "NodeDown": (ExitCode.UNREACHABLE, "unreachable"),
    "NoSuchServer": (ExitCode.REFUSED, "not-found"),
    "NoSuchMethod": (ExitCode.REFUSED, "not-found"),
    "UnknownNode": (ExitCode.REFUSED, "not-found"),
    "UnsupportedPayload": (ExitCode.USAGE, "usage"),
}


# -- actors


@click.command()
@click.argument("name", metavar="[CLASS]", required=False)
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=10, metavar="N", help="With CLASS: keys for each member (10)."
)
@click.pass_obj
def actors(settings: Settings, name: str | None, limit: int) -> None:
    """List the actors of a node: what each is doing, and how many messages wait for it.

    With a CLASS of actors by key, list its keys on all members, the stuck and the busiest first.
    """
    if name is not None:
        answer(settings, partial(ask_class, name, limit), show_class)
        return

    async def question(session: "NodeSession") -> list[Node]:
        return [dict(each) for each in await session.call("actors")]

    answer(settings, question, show_actors)


def show_actors(data: Sequence[Mapping[str, Any]]) -> str:
    """Format actors, a line each."""
    head = ("#", "NAME", "CLASS", "WAITING", "DOES", "FOR", "HANDLED", "AGE")
    rows = [
        (
            each["serial"],
            each["name"] or "-",
            each["kind"],
            f"{each['depth']}/{each['limit']}",
            _activity(each),
            span(each["since"]),
            each["handled"],
            span(each["age"]),
        )
        for each in data
    ]
    return f"{table(head, rows)}\n\n{counted(len(data), 'actor')}"


def _activity(actor: Mapping[str, Any]) -> str:
    """Format what an actor is doing."""
    doing = actor["handler"] or ("suspended" if actor["suspended"] else "idle")
    return f"{doing}, {actor['beside']} beside" if actor["beside"] else str(doing)


# -- call and cast


_NEGATIVE_TOO = {"ignore_unknown_options": True}  # -5 is an argument
_ARGUMENTS = click.argument("arguments", nargs=-1, metavar="[JSON | NAME=VALUE | -]...")


@click.command(context_settings=_NEGATIVE_TOO)
@click.argument("node")
@click.argument("actor")
@click.argument("event")
@_ARGUMENTS
@click.pass_obj
def call(settings: Settings, node: str, actor: str, event: str, arguments: tuple[str, ...]) -> None:
    """Call an actor of a member, and print its reply.

    EVENT is the name of the handler. Each argument is JSON, or NAME=VALUE to pass it by name, where VALUE may be
    plain text; - reads JSON from stdin. Without arguments, a handler that takes any gets None as the first.
    """
    data = read_arguments(arguments)

    async def question(session: "NodeSession") -> Any:
        return (await _send(session, "ask", node, actor, event, *data)).get("value")

    answer(settings, question, show_value)


@click.command(context_settings=_NEGATIVE_TOO)
@click.argument("node")
@click.argument("actor")
@click.argument("event")
@_ARGUMENTS
@click.pass_obj
def cast(settings: Settings, node: str, actor: str, event: str, arguments: tuple[str, ...]) -> None:
    """Send a message to an actor of a member, without waiting for a reply; it takes arguments as `call` does.

    "sent" means that the member received the message, and that the actor exists.
    """
    data = read_arguments(arguments)
    arrived = [True]

    async def question(session: "NodeSession") -> None:
        await session.call("get", node)  # raises for an unknown member, which a cast does not
        arrived[0] = (await _send(session, "tell", node, actor, event, *data)).get("arrived", True)

    answer(settings, question, lambda _: "sent" if arrived[0] else f"sent, but {node} has not answered yet")


async def _send(
    session: "NodeSession", command: str, node: str, actor: str, event: str, args: list[Any], kwargs: dict[str, Any]
) -> Mapping[str, Any]:
    """Send to an actor; return the reply of the node, or raise its failure."""
    reply = await _send_through(session, command, (node, actor, event), args, kwargs)
    if reply["ok"]:
        return reply
    if reply["error"] == "NodeDown":
        await session.call("get", node)  # raises for an unknown member
    raise _failure_of(reply, f"{actor} on {node}")


async def _send_through(
    session: "NodeSession", command: str, to: tuple[str, ...], args: list[Any], kwargs: dict[str, Any]
) -> Mapping[str, Any]:
    """Ask a node to send; a single argument is sent in the form that older releases accept."""
    timeout = session.left * (1 - _MARGIN)
    data = args[0] if args else None
    more = (args, kwargs) if len(args) > 1 or kwargs else ()
    try:
        reply: Mapping[str, Any] = await session.call(command, *to, data, timeout, *more)
    except RemoteError as error:
        if not more or error.type_name != "TypeError":
            raise
        hint = "pass several values in one list or map"
        raise Failure(
            ExitCode.WRONG, "wrong-protocol", f"{session.name} runs an older release, which takes one argument", hint
        ) from error
    return reply


def read_arguments(texts: Sequence[str]) -> tuple[list[Any], dict[str, Any]]:
    """Read arguments by position and by name; raises `Failure`.

    >>> read_arguments(["5", '"a"', "to=Ada", "limit=10"])
    ([5, 'a'], {'to': 'Ada', 'limit': 10})
    """
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not (equals and name.isidentifier()):
            if kwargs:
                raise usage(
                    f"{one_line(text)[:60]} comes after {next(iter(kwargs))}=...", "arguments by name come last"
                )
            args.append(read_json(text))
        elif name in kwargs:
            raise usage(f"{name}= is given twice")
        else:
            kwargs[name] = _read_value(value)
    return args, kwargs


def _read_value(text: str) -> Any:
    """Read a value as JSON, else as text; a text that only begins like JSON is an error."""
    if text[:1] in {"{", "[", '"', "\ufeff"} or text == "-":
        return read_json(text)
    try:
        return json.loads(text)
    except ValueError:
        return text


def read_json(text: str | None) -> Any:
    """Read a value in JSON, ``-`` from stdin; raises `Failure`."""
    if text is None:
        return None
    is_piped = text == "-"
    text = read_stdin() if is_piped else text.removeprefix("\ufeff")  # "$(cat FILE)" keeps a byte-order mark
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        if is_piped:
            fault = f"invalid JSON ({error})" if text.strip() else "it is empty"
            raise usage(f"stdin: {fault}", "it must be one JSON value, without comments or trailing commas") from None
        hint = """quote a text twice, for the shell and for JSON: '"hello"'"""
        raise usage(f"{one_line(text)[:60]}: invalid JSON ({error})", hint) from None


def _failure_of(reply: Mapping[str, Any], what: str) -> Failure:
    exit_code, code = _FAILURES.get(reply["error"], (ExitCode.REFUSED, "refused"))
    hint = "the handler may have run" if reply["executed"] == "maybe" else "the handler did not run"
    if code == "not-found":
        hint = f"{hint}; `clusterkit -d NODE actors` lists the actors of a node"
    return Failure(exit_code, code, f"{what}: {reply['error']}: {reply['message']}", hint)


def show_value(value: Any) -> str:
    r"""Format a reply: a text as it is, else JSON.

    >>> print(show_value("two\nlines"))
    two
    lines
    """
    if isinstance(value, str):
        return "\n".join(one_line(line) if not line.isprintable() else line for line in value.split("\n"))
    return to_json(value, indent=2)


# -- services


@click.command()
@click.pass_obj
def services(settings: Settings) -> None:
    """List the services that each member offers and requires, as the node that is asked sees them."""

    async def question(session: "NodeSession") -> list[Node]:
        return [addressed(each) for each in await session.call("services")]

    answer(settings, question, show_services)


def show_services(data: Sequence[Mapping[str, Any]]) -> str:
    """Format members with their services, a line for each offer."""
    if not data:
        return "no member offers or requires a service"
    rows = [row for each in data for row in _rows_of(each)]
    return table(("NODE", "STATE", "OFFERS", "MODULE", "HEALTHY", "REQUIRES", "MISSES"), rows)


def _rows_of(node: Mapping[str, Any]) -> list[tuple[str, ...]]:
    state = "online" if node["online"] else "offline"
    misses = " ".join(node["unmet"]) or "-"
    if not node["offers"]:
        return [(node["name"], state, "-", "-", "-", " ".join(node["requirements"]) or "-", misses)]
    return [
        (
            node["name"],
            state,
            offer["resource"],
            offer["module"],
            "yes" if offer["healthy"] else "no",
            " ".join(offer["requirements"]) or "-",
            " ".join(each for each in offer["requirements"] if each in node["unmet"]) or "-",
        )
        for offer in node["offers"]
    ]
