"""Ask the node that the global options name, and print its answer.

`clusterkit.cli.ask.context` finds the address and the credentials. Modules that talk to a node are loaded only when
one is asked.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from clusterkit.cli.ask.failure import usage
from clusterkit.cli.ask.output import print_answer, wants_json
from clusterkit.cli.ask.settings import Settings
from clusterkit.core.identity import check_name, is_ipv6
from clusterkit.errors import ConfigError

if TYPE_CHECKING:
    from clusterkit.cli.ask.context import Context
    from clusterkit.cli.ask.question import Question, Target

_UNNOTICED = 0.1  # seconds


def answer(settings: Settings, question: "Question", shown: Callable[[Any], str]) -> Any:
    """Ask the node that the settings name, print its answer, and return it; raises `Failure`.

    ``shown`` formats the answer for people; programs get JSON.
    """
    from clusterkit.cli.ask.question import ask  # noqa: PLC0415 - so that a command costs only what it needs

    settings.speaks_json = wants_json(settings.output)
    data = ask(target_of(settings), question)
    print_answer(data, shown, settings.output)
    return data


def target_of(settings: Settings) -> "Target":
    """Find the node to ask, its cookie and certificates; raises `Failure`."""
    from clusterkit.cli.ask.question import Target  # noqa: PLC0415 - so that a command costs only what it needs
    from clusterkit.runtime import machine_time  # noqa: PLC0415

    started = machine_time()
    client = client_of(settings)
    host, port, cookie, tls, expect = (client[name] for name in ("host", "port", "cookie", "tls", "expect"))
    spent = machine_time() - started if "find" in client else 0.0  # on nodes that did not answer
    timeout = settings.timeout if spent < _UNNOTICED else round(max(_UNNOTICED, settings.timeout - spent), 1)
    return Target(host, port, cookie, timeout, expect, tls, settings.node)


def client_of(settings: Settings) -> dict[str, Any]:
    """Find the node to ask, as the arguments of a `Client`; raises `Failure`. ``settings.node`` is left to the caller.

    For a group there is also ``find``, which finds a node of it again: see `Wire`.
    """
    from clusterkit.cli.ask.context import find  # noqa: PLC0415 - so that a command costs only what it needs
    from clusterkit.cli.ask.cookie import find_cookie  # noqa: PLC0415

    found = find(settings, os.environ)
    expect, _ = _name(found.instance, "instance"), _name(settings.node, "--node")
    if found.group is not None:
        return _client_of_group(settings, found, expect)
    cookie = find_cookie(found.cookie_files, os.environ)
    host = _host(found.host)
    return {"host": host, "port": found.port, "cookie": cookie, "tls": _find_tls(found), "expect": expect}


def _client_of_group(settings: Settings, found: "Context", expect: str | None) -> dict[str, Any]:
    """Find a node of a group. A cookie that was typed is used, else that of the group, or of the environment."""
    import asyncio  # noqa: PLC0415 - so that a command costs only what it needs

    from clusterkit.cli.ask.cookie import find_cookie  # noqa: PLC0415
    from clusterkit.cli.ask.group import find_node  # noqa: PLC0415
    from clusterkit.cli.ask.interrupts import run_work  # noqa: PLC0415
    from clusterkit.transport.secret_files import has_cookies  # noqa: PLC0415

    assert found.group is not None
    given: dict[str, Any] = {"tls": _find_tls(found), "expect": expect}
    other = find_cookie(found.cookie_files, os.environ) if found.cookie_files or has_cookies(os.environ) else None
    if settings.cookie_file:
        given["cookie"] = other
    find = partial(find_node, found.group, given, other, settings.timeout)
    with asyncio.Runner() as runner:
        return run_work(runner, find()) | {"find": find}


def _host(host: str | None) -> str | None:
    """Return a host without the brackets of an IPv6 address; raises `Failure` for a URL, a list, or a host with a port."""
    if host is None:
        return None
    bare = host.removeprefix("[").removesuffix("]")
    if not is_ipv6(bare) and any(char in host for char in ":/@,; "):
        raise usage(f"{host!r} is not a host name or an IP address", "name one host and its port: -H HOST -p PORT")
    return bare


def _name(name: str | None, what: str) -> str | None:
    try:
        return None if name is None else check_name(name, what)
    except ConfigError as error:
        raise usage(str(error)) from None


def _find_tls(found: "Context") -> Any:
    """Read the certificates, if any; loads the TLS modules only then."""
    files = (found.tls_cert, found.tls_key, found.tls_ca)
    if not any(files):
        return None
    from clusterkit.cli.ask.tls import find_tls  # noqa: PLC0415 - so that a command costs only what it needs

    return find_tls(*files)
