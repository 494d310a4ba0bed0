"""The ``clusterkit`` commands that a message suggests."""

import re
import shlex
from collections.abc import Sequence

from clusterkit.base.text import is_visible

_ABOUT_A_CLUSTER = re.compile(r"`clusterkit(?= (?!context|keygen|start|store ddl|jobs work|[^`]*--help)(-d |[a-z]))")
_ABOUT_A_MEMBER = re.compile(r"`clusterkit(?= (join|leave|meet|store create|store recover))")


def with_target(text: str, options: Sequence[str], node: str | None = None) -> str:
    """Return ``text`` with ``options`` added to each command in it, so that the commands select the same cluster.

    The commands that change one member also get the ``node`` that was selected with ``-d``.

    >>> with_target("run `clusterkit leave`, or see `clusterkit --help`", ["--group", "my shop"])
    "run `clusterkit --group 'my shop' leave`, or see `clusterkit --help`"
    """

    def completed(found: re.Match[str]) -> str:
        member = ["-d", node] if node and _ABOUT_A_MEMBER.match(text, found.start()) else []
        return f"`{command_line([*options, *member])}"

    return _ABOUT_A_CLUSTER.sub(completed, text)


def command_line(arguments: Sequence[str]) -> str:
    r"""Format a ``clusterkit`` command for a shell, as one line without control characters.

    >>> print(command_line(["topics", "room:*", "two\nlines"]))
    clusterkit topics 'room:*' $'two\012lines'
    """
    return " ".join(["clusterkit", *map(_quoted, arguments)])


def _quoted(word: str) -> str:
    if all(map(is_visible, word)):
        return shlex.quote(word)
    return f"$'{''.join(map(_escaped, word))}'"


def _escaped(char: str) -> str:
    if is_visible(char) and char not in "\\'!":
        return char
    return "".join(f"\\{byte:03o}" for byte in char.encode(errors="surrogateescape"))
