"""Finds the entries of a list from documented.py that today's package no longer has.

A parameter must keep its name and its position, and a new one needs a default. Defaults are not compared, so that they
can be corrected.
"""

from collections.abc import Iterator
from itertools import takewhile
from typing import Any

from lookup import MISSING, commands, find, parameters


def find_gone(documented: dict[str, Any]) -> list[str]:
    """Describe each name, way of calling, command and option that is gone."""
    gone = []
    for key, before in documented["python"].items():
        if (found := find(key)) is MISSING:
            gone.append(key)
        elif before is not None and (now := parameters(found)) is not None:
            gone += _broken_calls(key, before, now)

    present = commands()
    for path, flags in documented["commands"].items():
        if path in present:
            gone += [f"{path} {flag}" for flag in flags if flag not in present[path]]
        else:
            gone.append(path)
    return gone


def _broken_calls(key: str, before: list[str], now: list[str]) -> Iterator[str]:
    if "**" not in now:
        names = _names(now)
        yield from (f"{key}({name}=)" for name in _names(before) if name != "*" and name not in names)

    positional = _positional(before)
    if "*args" not in now and _positional(now)[: len(positional)] != positional:
        yield f"{key}: the positional parameters were ({', '.join(positional)})"

    required = [parameter for parameter in now if not parameter.startswith("*") and not parameter.endswith("=")]
    yield from (f"{key} without {name}=" for name in required if name not in before)


def _names(listed: list[str]) -> list[str]:
    return [parameter.removesuffix("=") for parameter in listed]


def _positional(listed: list[str]) -> list[str]:
    return list(takewhile(lambda name: not name.startswith("*"), _names(listed)))
