"""Completion at the prompt. Commands and options come from the command tree, and names come from the node.

Names are cached for two seconds, and a query takes at most one second. If the node does not respond, the cached names
are used.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import click
from click.shell_completion import ShellComplete
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document

from clusterkit.base.text import one_line
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.prompt.words import BUILT_IN, Place, find_place, keys_of, unfinished
from clusterkit.runtime import machine_time

_KEPT = 2.0  # seconds for which names are cached
_LINES = 500  # history lines that are searched for keys

Found = tuple[str, str]
"""A completion, and its description."""


class Names:
    """The names that a node knows, cached for two seconds; ``ask`` may raise anything."""

    def __init__(self, ask: Callable[..., Any], clock: Callable[[], float] = machine_time) -> None:
        self._ask = ask
        self._clock = clock
        self._kept: dict[tuple[str, ...], tuple[float, list[Found]]] = {}

    def forget(self) -> None:
        """Clear the cache, because the prompt now addresses another node."""
        self._kept.clear()

    def nodes(self) -> list[Found]:
        """List the members, with their states."""
        return self._known("members", "name", "state")

    def groups(self) -> list[Found]:
        """List the cache groups."""
        return self._known("caches", "group", "")

    def actors(self, node: str) -> list[Found]:
        """List the named actors of a member, with their classes."""
        found = self._known("through", "name", "kind", node, "actors", [], 1.0)
        return [(name, kind) for name, kind in found if not name.startswith("clusterkit.")]

    def _known(self, command: str, field: str, more: str, *args: Any) -> list[Found]:
        key, now = (command, *map(str, args)), self._clock()
        at, known = self._kept.get(key, (-_KEPT, []))
        if now - at < _KEPT:
            return known
        with suppress(Exception):  # Tab prints no errors; the command will
            answer = self._ask(command, *args)
            known = [(item[field], one_line(str(item.get(more, "")))) for item in answer if item.get(field)]
        self._kept[key] = self._clock(), known
        return known


def candidates(
    tree: click.Command, words: Sequence[str], word: str, names: Names, lines: Callable[[], Iterable[str]]
) -> list[Found]:
    """List the completions of ``word`` after ``words``, sorted."""
    place = find_place(tree, words)
    if place is None:
        return []
    found: list[Found] = []
    if not place.path and not place.value_of and not word.startswith("-"):
        found += [(f"!{name}" if word.startswith("!") else name, text) for name, text in BUILT_IN.items()]
    if not word.startswith("-"):
        found += _of_kind(place, tree, names, lines)
    found += _of_click(tree, words, word, place)
    return sorted({text: (text, said) for text, said in found if text.startswith(word)}.values())


def _of_kind(place: Place, tree: click.Command, names: Names, lines: Callable[[], Iterable[str]]) -> list[Found]:
    match place.kind:
        case "node":
            return names.nodes()
        case "actor":
            return names.actors(place.arguments[0])
        case "group":
            return names.groups()
        case "key":
            return [(key, "") for key in keys_of(lines(), tree)]
        case "command":
            return _of_click(tree, [], "", None)
    return []


def _of_click(tree: click.Command, words: Sequence[str], word: str, place: Place | None) -> list[Found]:
    """List the completions that click knows: commands, options and choices, but no files."""
    if place is not None and place.path and place.path[0] in BUILT_IN:
        return []
    items = ShellComplete(tree, {"obj": Settings()}, "clusterkit", "").get_completions(list(words), word)
    return [(item.value, item.help or "") for item in items if item.type == "plain"]


class PromptCompleter(Completer):
    """The completer that prompt-toolkit calls at each Tab."""

    def __init__(self, tree: click.Command, names: Names, lines: Callable[[], list[str]]) -> None:
        self._tree = tree
        self._names = names
        self._lines = lines

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterator[Completion]:  # noqa: ARG002
        """Complete the word before the cursor."""
        parts = unfinished(document.text_before_cursor)
        if parts is None:
            return
        words, word = parts
        for text, said in candidates(self._tree, words, word, self._names, lambda: self._lines()[:_LINES]):
            yield Completion(text, start_position=-len(word), display_meta=said)
