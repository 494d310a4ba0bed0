"""The commands that change the ring.

Rules: all arguments are checked before a node is asked, so that an error leaves nothing half done; an address
typed with a name must be that member's; the answer lists the members after the change.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.failure import ExitCode, Failure, usage
from clusterkit.cli.ask.output import wants_json
from clusterkit.cli.ask.session import answer, target_of
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted, table
from clusterkit.cli.commands.ring import Node, addressed
from clusterkit.core.text import one_line

if TYPE_CHECKING:
    from clusterkit.cli.ask.question import NodeSession
    from clusterkit.cli.ask.words import NamedMember

_NODE = "NAME HOST PORT | NAME@HOST:PORT"
_MEMBER = "NAME [HOST PORT]"
_DEFAULT_WEIGHT = 1
_WEIGHT = click.IntRange(1, 1000)
_force = click.option("-f", "--force", is_flag=True, help="Accepted for compatibility; has no effect.")
_weight = click.option(
    "-w", "--weight", type=_WEIGHT, metavar="N", help="Weight, which sets the share of the keys.  [default: 1]"
)


# -- the node itself


@click.command()
@click.argument("ring")
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="HOST:PORT",
    help="Member to join through; repeatable.  [default: start a new ring]",
)
@click.pass_obj
def join(settings: Settings, ring: str, seeds: tuple[str, ...]) -> None:
    """Make the node join a ring through one of its members, or start a new ring."""

    async def question(session: "NodeSession") -> Node:
        return await _joined(session, await session.call("join", ring, list(seeds)))

    answer(settings, question, _show_joined)


async def _joined(session: "NodeSession", reply: Node) -> Node:
    return addressed(reply) | {"members": len(await session.call("nodes"))}


def _show_joined(reply: Mapping[str, Any]) -> str:
    return one_line(f"{reply['name']} is in ring {reply['ring']}: {counted(reply['members'], 'member')}")


@click.command()
@click.argument("node", nargs=-1, required=True, metavar=f"{_NODE} | HOST:PORT")
@click.pass_obj
def meet(settings: Settings, node: tuple[str, ...]) -> None:
    """Merge the node's ring with another node's ring of the same ID."""
    from clusterkit.cli.ask.words import read_address  # noqa: PLC0415 - so that a command costs only what it needs

    address = read_address(node)

    async def question(session: "NodeSession") -> Node:
        return await _joined(session, await session.call("meet", address))

    answer(settings, question, lambda reply: f"met {address}: {_show_joined(reply)}")


@click.command()
@click.option("-f", "--force", is_flag=True, help="Do not ask for confirmation, and do not wait for the other members.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.pass_obj
def leave(settings: Settings, *, force: bool, yes: bool) -> None:
    """Make the node leave its ring; its process and actors keep running. On a terminal it asks for confirmation."""
    if not (force or yes):
        _confirm_leave(settings)

    async def question(session: "NodeSession") -> Node:
        return addressed(await session.call("leave", force))

    answer(settings, question, lambda reply: one_line(f"{reply['name']} has left its ring"))


def _confirm_leave(settings: Settings) -> None:
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        return
    settings.speaks_json = wants_json(settings.output)
    target = target_of(settings)
    settings.instance = target.instance  # of a group, another node might answer next time
    question = f"Take {settings.node or f'the node at {target.where}'} out of its ring?"
    if not click.confirm(question, err=True):
        raise Failure(ExitCode.REFUSED, "not-confirmed", "nothing was done", "--yes skips the question")


# -- other nodes


@click.command()
@click.argument("node", nargs=-1, required=True, metavar=_NODE)
@_force
@_weight
@click.pass_obj
def insert(settings: Settings, node: tuple[str, ...], *, force: bool, weight: int | None) -> None:  # noqa: ARG001 - as ever
    """Add a node to the ring; it is down until it runs. If it is a member already, only its weight changes."""
    from clusterkit.cli.ask.words import read_node  # noqa: PLC0415 - so that a command costs only what it needs

    _insert(settings, [read_node(node)], weight)


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar=f"({_NODE})... | -")
@_force
@_weight
@click.pass_obj
def minsert(settings: Settings, nodes: tuple[str, ...], *, force: bool, weight: int | None) -> None:  # noqa: ARG001 - as ever
    """Add several nodes to the ring; - reads them from stdin."""
    from clusterkit.cli.ask.words import read_nodes, with_stdin  # noqa: PLC0415 - so that a command costs only what it needs

    _insert(settings, read_nodes(with_stdin(nodes)), weight)


def _insert(settings: Settings, nodes: Sequence[str], weight: int | None) -> None:
    async def question(session: "NodeSession") -> list[Node]:
        return [addressed(each) for each in await session.call("insert", list(nodes), weight)]

    answer(settings, question, show_after)


@click.command()
@click.argument("words", nargs=-1, required=True, metavar=f"{_MEMBER} [WEIGHT]")
@_force
@_weight
@click.pass_obj
def update(settings: Settings, words: tuple[str, ...], *, force: bool, weight: int | None) -> None:  # noqa: ARG001 - as ever
    """Change the weight of a member, which sets its share of the keys; without WEIGHT to 1."""
    from clusterkit.cli.ask.words import read_member  # noqa: PLC0415 - so that a command costs only what it needs

    node, typed = _split_weight(words)
    if typed is not None and weight is not None and typed != weight:
        raise usage(f"two weights were given: {typed} and {weight}", "give it either as the last word or with -w")
    named = read_member(node)

    async def question(session: "NodeSession") -> list[Node]:
        await _check_addresses(session, [named])
        return [
            addressed(each) for each in await session.call("update", named.name, typed or weight or _DEFAULT_WEIGHT)
        ]

    answer(settings, question, show_after)


def _split_weight(words: Sequence[str]) -> tuple[Sequence[str], int | None]:
    """Split the words into those of the node and the weight."""
    many = 1 if len(words) < 3 or "@" in words[0] else 3
    node, rest = words[:many], words[many:]
    if not rest:
        return node, None
    if len(rest) > 1 or not rest[0].isdecimal():
        raise usage(f"{' '.join(words)}: expected {_MEMBER} [WEIGHT]", "for example: clusterkit update bar 3")
    if not 1 <= int(rest[0]) <= 1000:
        raise usage(f"weight {rest[0]}: it must be 1 to 1000", "one unit is 128 virtual nodes of the ring")
    return node, int(rest[0])


@click.command()
@click.argument("node", nargs=-1, required=True, metavar=_MEMBER)
@_force
@click.pass_obj
def remove(settings: Settings, node: tuple[str, ...], *, force: bool) -> None:  # noqa: ARG001 - as ever
    """Remove a member from the ring, whether it runs or not. It does not rejoin by itself."""
    from clusterkit.cli.ask.words import read_member  # noqa: PLC0415 - so that a command costs only what it needs

    _remove(settings, [read_member(node)])


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar=f"({_MEMBER})... | -")
@_force
@click.pass_obj
def mremove(settings: Settings, nodes: tuple[str, ...], *, force: bool) -> None:  # noqa: ARG001 - as ever
    """Remove several members from the ring: all of them, or none if one is unknown; - reads them from stdin."""
    from clusterkit.cli.ask.words import read_members, with_stdin  # noqa: PLC0415 - so that a command costs only what it needs

    _remove(settings, read_members(with_stdin(nodes)))


def _remove(settings: Settings, named: Sequence["NamedMember"]) -> None:
    async def question(session: "NodeSession") -> list[Node]:
        if any(each.name == session.name for each in named):
            raise usage(f"{session.name} cannot remove itself", "`clusterkit leave` takes it out of its ring")
        await _check_addresses(session, named)
        return [addressed(each) for each in await session.call("remove", [each.name for each in named])]

    answer(settings, question, show_after)


async def _check_addresses(session: "NodeSession", named: Sequence["NamedMember"]) -> None:
    """Check that the addresses that were typed are those of the members; raises `Failure`."""
    from clusterkit.cli.ask.words import other_address  # noqa: PLC0415 - so that a command costs only what it needs

    if all(each.address is None for each in named):
        return
    known = {node["name"]: addressed(node)["address"] for node in await session.call("nodes")}
    for each in named:
        if each.address is not None and each.name in known and known[each.name] != each.address:
            raise other_address(each, known[each.name])


def show_after(data: Sequence[Mapping[str, Any]]) -> str:
    """Format the members after a change."""
    rows = [(each["name"], each["address"], each["state"], each["weight"]) for each in data]
    return f"{table(('NAME', 'ADDRESS', 'STATE', 'WEIGHT'), rows)}\n\n{counted(len(data), 'member')} now"
