"""Parse a node written as ``NAME HOST PORT`` or ``NAME@HOST:PORT``, or a member written as just its name.

All arguments are validated before any request is sent.
"""

from collections.abc import Sequence
from typing import NamedTuple

from clusterkit.base.identity import NodeId, check_name, format_host_port, parse_host_port
from clusterkit.cli.ask.failure import as_usage, usage
from clusterkit.cli.ask.stdin import read_stdin

_FORMS = "write a node as NAME@HOST:PORT, or as three words: NAME HOST PORT"


class NamedMember(NamedTuple):
    """The name of a member, and the address typed with it, if any."""

    name: str
    address: str | None = None


def read_nodes(words: Sequence[str]) -> list[str]:
    """Read nodes, each as ``name@host:port``; raises `Failure`.

    >>> read_nodes(["a@127.0.0.1:7022", "b", "::1", "7023"])
    ['a@127.0.0.1:7022', 'b@[::1]:7023']
    """
    found, rest = [], list(words)
    while rest:
        many = 1 if "@" in rest[0] else 3
        found.append(_node(rest[:many]))
        del rest[:many]
    return found


def read_node(words: Sequence[str]) -> str:
    """Read one node; raises `Failure`."""
    found = read_nodes(words)
    if len(found) != 1:
        raise usage(f"expected one node, not {len(found)}: {' '.join(words)}", _FORMS)
    return found[0]


def read_members(words: Sequence[str]) -> list[NamedMember]:
    """Read members. Three words that end in a number are read as ``NAME HOST PORT``. Raises `Failure`.

    >>> read_members(["a", "b", "127.0.0.1", "7023", "c@127.0.0.1:7024"])[1:]
    [NamedMember(name='b', address='127.0.0.1:7023'), NamedMember(name='c', address='127.0.0.1:7024')]
    """
    found, rest = [], list(words)
    while rest:
        is_triple = len(rest) > 2 and "@" not in rest[0] and rest[2].isdecimal()
        many = 3 if is_triple else 1
        found.append(read_member(rest[:many]))
        del rest[:many]
    return found


def read_address(words: Sequence[str]) -> str:
    """Read the address of a node, written as for `read_node` or as ``HOST:PORT``; raises `Failure`."""
    if len(words) != 1 or "@" in words[0]:
        return read_node(words)
    with as_usage(f"{_FORMS}; or HOST:PORT"):
        return format_host_port(*parse_host_port(words[0]))


def read_listen(option: str, text: str, port: int) -> tuple[str, int]:
    """Read the ``HOST:PORT`` at which an option makes a server listen; raises `Failure` with ``port`` as an example."""
    with as_usage(f"for example 127.0.0.1:{port}; port 0 chooses a free one", f"{option} {text}: "):
        return parse_host_port(text)


def with_stdin(words: Sequence[str]) -> list[str]:
    """Replace ``-`` with the words on stdin, split at whitespace and commas. Raises `Failure` if none remain."""
    given: list[str] = []
    for word in words:
        given += read_stdin().replace(",", " ").split() if word == "-" else [word]
    if not given:
        raise usage("no node was given", _FORMS)
    return given


def _node(words: Sequence[str]) -> str:
    with as_usage(_FORMS):
        if len(words) == 1:
            return _dialable(NodeId.parse(words[0]))
        if len(words) == 3:
            return _dialable(NodeId.parse(f"{check_name(words[0])}@{_host_port(*words[1:])}"))
    raise usage(f"{' '.join(words)}: the host or the port is missing", _FORMS)


def _host_port(host: str, port: str) -> str:
    return f"[{host}]:{port}" if ":" in host and not any(char in host for char in "/,[") else f"{host}:{port}"


def _dialable(node: NodeId) -> str:
    if not node.port:
        raise usage(f"{node}: cannot connect to port 0", _FORMS)
    return str(node)


def read_member(words: Sequence[str]) -> NamedMember:
    """Read one member, written as ``NAME``, ``NAME HOST PORT`` or ``NAME@HOST:PORT``; raises `Failure`."""
    if len(words) == 1 and "@" not in words[0]:
        with as_usage(_FORMS):
            return NamedMember(check_name(words[0]))
    name, _, address = _node(words).partition("@")
    return NamedMember(name, address)
