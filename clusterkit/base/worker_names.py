"""The names of a group's nodes: ``chat-2`` on one machine, and ``chat-web7-2`` if there may be several machines."""

import re
from hashlib import sha256

_MAX_NAME = 64
_DIGITS = 6  # of a digest
_ENDING = re.compile(rf"(?:\.([0-9a-f]{{{_DIGITS}}}))?-([0-9]{{1,9}})\Z")


def short_digest(text: str) -> str:
    """Return a few hexadecimal digits that tell a string from similar ones."""
    return sha256(text.encode(errors="replace")).hexdigest()[:_DIGITS]


def node_name(group: str, number: int, machine: str = "", tag: str = "") -> str:
    """Name a node of a group. ``machine`` is the name of its machine, of which only the first label is used.

    ``tag`` is a `short_digest` for machines whose first labels are equal. If a name with a label is too long, its
    prefix is cut and followed by a digest of the whole prefix, since containers' host names differ only at the end.

    >>> node_name("chat", 2), node_name("chat", 2, "web 7.example"), node_name("chat", 2, "web.example", "0a1b2c")
    ('chat-2', 'chat-web-7-2', 'chat-web.0a1b2c-2')
    """
    whole, end = whole_prefix(group, machine), f".{tag}-{number}" if tag else f"-{number}"
    if whole != group and len(whole + end) > _MAX_NAME:
        end = f"-{short_digest(whole)}{end}"
    return whole[: _MAX_NAME - len(end)] + end


def whole_prefix(group: str, machine: str) -> str:
    """Return the prefix of the names of a group's nodes on ``machine``. Names that had to be shortened may lack it."""
    host = re.sub("[^A-Za-z0-9_-]+", "-", machine.partition(".")[0])
    return f"{group}-{host}" if host else group


def is_worker_name(name: str, group: str, machine: str) -> bool:
    """Return whether ``name`` is a possible name for a node of ``group`` on ``machine``.

    >>> [is_worker_name(name, "chat", "web.example") for name in ("chat-web-2", "chat-web.0a1b2c-2", "chat-web-2-1")]
    [True, True, False]
    """
    ending = _ENDING.search(name)
    return ending is not None and name == node_name(group, int(ending[2]), machine, ending[1] or "")
