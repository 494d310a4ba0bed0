"""Parse a line of the prompt into its words, its command, and the kind of word that comes next.

These are pure functions of the text and the command tree.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import click

from clusterkit.cli.ask.failure import usage

BUILT_IN: Mapping[str, str] = {
    "start_cluster": "Start a node in this prompt: start_cluster [NAME@HOST:PORT] [--cookie-file FILE].",
    "join_cluster": "Join the ring of another node: join_cluster IP PORT [--cookie-file FILE].",
    "cluster_members": "List the members of the ring.",
    "help": "Show the usage of a command: help COMMAND.",
    "exit": "Close the prompt. Its node leaves the ring.",
    "quit": "Same as exit.",
}
"""The commands that only the prompt has. As in Iridium's prompt, they may be written with a leading "!"."""

_NODE, _ACTOR, _GROUP, _KEY, _COMMAND = "node", "actor", "group", "key", "command"
_ARGUMENTS: Mapping[tuple[str, ...], tuple[str, ...]] = {
    ("get",): (_NODE,),
    ("has",): (_NODE,),
    ("weight",): (_NODE,),
    ("update",): (_NODE,),
    ("remove",): (_NODE,),
    ("mremove",): (_NODE, "..."),
    ("ring", "owner"): (_KEY,),
    ("ring", "diff"): (_NODE,),
    ("call",): (_NODE, _ACTOR),
    ("cast",): (_NODE, _ACTOR),
    ("cache", "stats"): (_GROUP,),
    ("cache", "get"): (_GROUP, _KEY),
    ("cache", "invalidate"): (_GROUP, _KEY),
    ("help",): (_COMMAND,),
}
"""The kind of each argument of a command. ``...`` means that the last kind repeats."""

_OPTIONS = {"-d": _NODE, "--node": _NODE, "-I": _NODE, "--instance": _NODE}


def split(line: str) -> list[str]:
    """Split a line into words as a shell does, and drop a leading "clusterkit". Raises `Failure`.

    >>> split("clusterkit get 'a b'")
    ['get', 'a b']
    """
    try:
        words = shlex.split(line)
    except ValueError as error:
        raise usage(f"cannot read this line: {str(error).lower()}", "quote both ends, as in a shell") from error
    return words[1:] if words[:1] == ["clusterkit"] else words


@dataclass(frozen=True, slots=True)
class Place:
    """The position of the next word in a line: the command, if any, and the arguments typed so far."""

    path: tuple[str, ...]
    command: click.Command
    arguments: tuple[str, ...] = ()
    value_of: str = ""
    """The option whose value comes next."""

    @property
    def kind(self) -> str:
        """The kind of the next word; empty if unknown."""
        if self.value_of:
            return _OPTIONS.get(self.value_of, "")
        kinds = _ARGUMENTS.get(self.path, ())
        at = len(self.arguments)
        if kinds[-1:] == ("...",):
            at = min(at, len(kinds) - 2)
        return kinds[at] if at < len(kinds) else ""


def find_place(tree: click.Command, words: Sequence[str]) -> Place | None:
    """Find the `Place` of the word that follows ``words``; None if they name an unknown command."""
    path: list[str] = []
    arguments: list[str] = []
    command, waiting = tree, ""
    for word in words:
        if waiting:
            waiting = ""
        elif word.startswith("-") and word != "-":
            waiting = word if _takes_value(command, word) else ""
        elif not path and (name := word.removeprefix("!")) in BUILT_IN:
            path, command = [name], click.Command(name)
        elif isinstance(command, click.Group):
            found = command.get_command(click.Context(command, resilient_parsing=True), word)
            if found is None:
                return None
            path.append(word)
            command = found
        else:
            arguments.append(word)
    return Place(tuple(path), command, tuple(arguments), waiting)


def _takes_value(command: click.Command, word: str) -> bool:
    if "=" in word:
        return False
    options = (param for param in command.params if isinstance(param, click.Option) and word in param.opts)
    return any(not option.is_flag and not option.count for option in options)


def unfinished(text: str) -> tuple[list[str], str] | None:
    """Split the text before the cursor into complete words and the unfinished one; None if it cannot be completed.

    >>> unfinished("get br"), unfinished("get "), unfinished(""), unfinished("get 'br")
    ((['get'], 'br'), (['get'], ''), ([], ''), None)
    """
    try:
        words = shlex.split(text)
    except ValueError:
        return None
    ended = not text or text[-1].isspace()
    last = "" if ended else words.pop()
    if not ended and not text.endswith(last):
        return None  # quoted: the text differs from the word
    return (words[1:] if words[:1] == ["clusterkit"] else words), last


def keys_of(lines: Iterable[str], tree: click.Command) -> list[str]:
    """List the cache and ring keys that earlier command lines used, in the order of ``lines``, without duplicates."""
    found: dict[str, None] = {}
    for line in lines:
        if (parts := unfinished(f"{line} ")) is None or (place := find_place(tree, parts[0])) is None:
            continue
        kinds = _ARGUMENTS.get(place.path, ())
        found |= {word: None for word, kind in zip(place.arguments, kinds, strict=False) if kind == _KEY}
    return list(found)
