"""The table of commands: name, section, module and line of help. A module is loaded when its command runs.

Rules: listing and completing commands, and rejecting an unknown one, load none of them; the error
for a module that cannot be loaded names what is missing.
"""

from collections.abc import Mapping
from importlib import import_module
from typing import Any, NamedTuple

import click

from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.options import accept_global
from clusterkit.cli.suggestions import SuggestingGroup

_PACKAGE = "clusterkit.cli"
_CLI, _WEB = ("click", "rich", "prompt-toolkit"), ("starlette", "uvicorn")  # packages that are installed together


class Line(NamedTuple):
    """One command: its section of the help, ``module:object`` in this package, its line of help."""

    section: str
    where: str
    help: str


ASK, CHANGE, ACTORS, WATCH, RUN, SET_UP = (
    "Query the ring",
    "Change the ring",
    "Actors, services, caches and stores",
    "Watch",
    "Run nodes",
    "Set up",
)

TABLE: Mapping[str, Line] = {
    "status": Line(ASK, "commands.status:status", "Show the health of the cluster on one screen."),
    "ping": Line(ASK, "commands.ring:ping", "Check that a node answers."),
    "members": Line(ASK, "commands.ring:members", "List the members: address, state, round trip, key share."),
    "nodes": Line(ASK, "commands.ring:nodes", "List the name and address of each member."),
    "get": Line(ASK, "commands.ring:get", "Show the name and address of one member."),
    "has": Line(ASK, "commands.ring:has", "Check whether a node is in the ring; exit code 1 if not."),
    "weight": Line(ASK, "commands.ring:weight", "Show the weight of one member."),
    "weights": Line(ASK, "commands.ring:weights", "List the weight of each member."),
    "inspect": Line(ASK, "commands.ring:inspect", "Show the hash ring: digest, tokens, key shares."),
    "check": Line(ASK, "commands.check:check", "Check that all members agree on the ring."),
    "ring": Line(ASK, "commands.check:ring", "Find the owners of a key, and compare shares and views."),
    "join": Line(CHANGE, "commands.change:join", "Make the node join a ring."),
    "meet": Line(CHANGE, "commands.change:meet", "Merge the node's ring with the ring of another node."),
    "leave": Line(CHANGE, "commands.change:leave", "Make the node leave its ring."),
    "insert": Line(CHANGE, "commands.change:insert", "Add a node to the ring."),
    "minsert": Line(CHANGE, "commands.change:minsert", "Add several nodes to the ring."),
    "update": Line(CHANGE, "commands.change:update", "Change the weight of a member."),
    "remove": Line(CHANGE, "commands.change:remove", "Remove a member from the ring."),
    "mremove": Line(CHANGE, "commands.change:mremove", "Remove several members from the ring."),
    "actors": Line(ACTORS, "commands.actors:actors", "List the actors of a node, and what each is doing."),
    "call": Line(ACTORS, "commands.actors:call", "Call an actor, and print its reply."),
    "cast": Line(ACTORS, "commands.actors:cast", "Send a message to an actor, without a reply."),
    "services": Line(ACTORS, "commands.actors:services", "List the services that each member offers and requires."),
    "topics": Line(ACTORS, "commands.topics:topics", "List the topics and their subscribers."),
    "cache": Line(ACTORS, "commands.cache:cache", "Serve, query and invalidate distributed caches."),
    "store": Line(ACTORS, "commands.store:store", "Read, write and watch the stores of the ring."),
    "locks": Line(ACTORS, "commands.locks:locks", "List the locks of the ring, and free one."),
    "monitor": Line(WATCH, "commands.monitor:monitor", "Print the events of the ring as they happen."),
    "top": Line(WATCH, "top.view:top", "Show members, links, actors and events live."),
    "start": Line(RUN, "commands.start:start", "Run a node until Ctrl-C."),
    "portal": Line(RUN, "commands.portal:portal", "Serve keys and values to programs in any language."),
    "agent": Line(RUN, "commands.agent:agent", "Run the workers that are for this host."),
    "demo": Line(RUN, "commands.start:demo", "Run a small cluster, kill a node, and watch it recover."),
    "shell": Line(RUN, "prompt.prompt:shell", "Open an interactive prompt for these commands."),
    "keygen": Line(SET_UP, "commands.local:keygen", "Generate a cookie."),
    "config": Line(SET_UP, "commands.local:config", "Show each setting, and where its value comes from."),
    "context": Line(SET_UP, "commands.local:context", "Save the addresses of clusters under names."),
    "doctor": Line(SET_UP, "commands.local:doctor", "Check the installation, the settings and the node."),
    "completion": Line(SET_UP, "commands.local:completion", "Print the completion script for a shell."),
    "version": Line(SET_UP, "commands.local:version", "Show the versions of clusterkit, its protocol and Python."),
}


def load(name: str) -> click.Command:
    """Load a command of the table; raises `Failure` if a package is missing."""
    module_name, _, attribute = TABLE[name].where.partition(":")
    try:
        command: click.Command = getattr(import_module(f"{_PACKAGE}.{module_name}"), attribute)
    except ModuleNotFoundError as error:
        raise _missing(name, error.name or "") from error
    return command


def _missing(name: str, module: str) -> Failure:
    if module.startswith("clusterkit"):
        message = f"`clusterkit {name}` is not part of this installation: module {module} is missing"
        return Failure(ExitCode.REFUSED, "missing", message, "`clusterkit --help` lists the commands")
    message = f"`clusterkit {name}` needs {module.partition('.')[0]}, which is not installed"
    packages = _WEB if module.partition(".")[0] in _WEB else _CLI
    return Failure(ExitCode.REFUSED, "extra", message, f"pip install {' '.join(packages)}")


class LazyGroup(SuggestingGroup):
    """The root group, with the commands of the table."""

    def __init__(self, **options: Any) -> None:
        named = {name: click.Command(name, short_help=line.help) for name, line in TABLE.items()}
        super().__init__(commands=named, **options)

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """List the names of all commands, section by section."""
        return list(TABLE)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Load a command; while a shell completes, one that cannot be loaded is treated as unknown."""
        if cmd_name not in TABLE:
            return None
        try:
            command = load(cmd_name)
        except Failure:
            if ctx.resilient_parsing:
                return None
            raise
        accept_global(command, self.params)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write the commands under the headings of their sections."""
        width = max(map(len, TABLE))
        for section in dict.fromkeys(line.section for line in TABLE.values()):
            rows = [(name.ljust(width), line.help) for name, line in TABLE.items() if line.section == section]
            with formatter.section(section):
                formatter.write_dl(rows)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        """Complete commands from the table, and options as click does."""
        from click.shell_completion import CompletionItem  # noqa: PLC0415 - so that a command costs only what it needs

        found = [CompletionItem(name, help=line.help) for name, line in TABLE.items() if name.startswith(incomplete)]
        return [*found, *click.Command.shell_complete(self, ctx, incomplete)]
