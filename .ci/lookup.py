"""Finds names, parameters and commands in the package of this checkout.

A key is a dotted name, such as ``clusterkit.Node.start``. A class that programs get without an import has a key such as
``*.Locks``, and may be in any module.
"""

import dis
import inspect
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Unpack, get_args, get_origin

import click

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))  # this checkout, and not an installed one

MISSING = object()


def find(key: str) -> Any:
    """Return the object with a key: `MISSING` if there is none, and None if it exists but nothing more is known."""
    first, *parts = key.split(".")
    found = _class_named(parts.pop(0)) if first == "*" else import_module(first)
    for part in parts:
        if found is MISSING or found is None:
            break
        try:
            found = _member_of(found, part) if inspect.isclass(found) else _attribute_of(found, part)
        except ImportError as error:
            is_ours = (error.name or "").startswith("clusterkit")
            return MISSING if is_ours else None  # otherwise an extra is missing, such as Django 6
    return found


def _attribute_of(owner: Any, name: str) -> Any:
    if inspect.ismodule(owner) and not hasattr(owner, name) and hasattr(owner, "__path__"):
        return import_module(f"{owner.__name__}.{name}")
    return getattr(owner, name, MISSING)


def _member_of(kind: type, name: str) -> Any:
    found = inspect.getattr_static(kind, name, MISSING)
    if found is MISSING and any(name in instance_attributes(base) for base in kind.__mro__):
        return None
    return found


@cache
def instance_attributes(kind: type) -> set[str]:
    """Return the attributes that a class annotates, or that its methods assign."""
    names = set(inspect.get_annotations(kind))
    for method in filter(inspect.isfunction, vars(kind).values()):
        steps = dis.get_instructions(inspect.unwrap(method))
        names |= {step.argval for step in steps if step.opname == "STORE_ATTR"}
    return names


@cache
def _sources() -> dict[str, str]:
    return {
        ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file.read_text("utf-8")
        for file in sorted((ROOT / "clusterkit").rglob("*.py"))
    }


def modules_that_define(name: str) -> list[str]:
    """Return the modules that define a class, function or constant of this name at their top level."""
    definition = re.compile(rf"^(?:(?:class|def|async def) {name}\b|{name}(?:: .+)? = )", re.MULTILINE)
    return [module for module, source in _sources().items() if name in source and definition.search(source)]


@cache
def _class_named(name: str) -> Any:
    """Return the class of this name. Blocking and test versions count last, and otherwise the one with most members."""

    def rank(kind: type) -> tuple[bool, int]:
        return not kind.__module__.startswith(("clusterkit.sync", "clusterkit.testing")), len(dir(kind))

    defined = [getattr(import_module(module), name) for module in modules_that_define(name)]
    return max(filter(inspect.isclass, defined), key=rank, default=MISSING)


def _signature(thing: Any) -> inspect.Signature | None:
    if type(thing).__name__ == "Provided":  # such as `Node.store`, which is a callable object
        made = thing.load()
        thing = getattr(getattr(made, "_make", made), "__call__", None)  # noqa: B004 - its parameters are wanted
    thing = getattr(thing, "__func__", None) or getattr(thing, "_method", thing)
    if not (inspect.isfunction(thing) or inspect.isclass(thing)):
        return None
    try:
        return inspect.signature(thing)  # noqa: TID251 - the options in an `Unpack` need the evaluated annotation
    except TypeError, ValueError:
        return None


def parameters(thing: Any) -> list[str] | None:
    """Return the parameters of a function or class, or None for anything else.

    A required one is "a", one with a default is "a=", and a positional-only one has the name "/". The keyword-only ones
    follow "*" or "*args", and "**" accepts any keyword.
    """
    if (signature := _signature(thing)) is None:
        return None
    found: list[str] = []
    for place, parameter in enumerate(signature.parameters.values()):
        has_options = parameter.kind is parameter.VAR_KEYWORD and get_origin(parameter.annotation) is Unpack
        if (has_options or parameter.kind is parameter.KEYWORD_ONLY) and "*" not in found and "*args" not in found:
            found.append("*")

        is_private = parameter.name.startswith("_") or (place == 0 and parameter.name in ("self", "cls"))
        if has_options:
            found += [f"{name}=" for name in get_args(parameter.annotation)[0].__annotations__]
        elif parameter.kind is parameter.VAR_POSITIONAL:
            found.append("*args")
        elif parameter.kind is parameter.VAR_KEYWORD:
            found.append("**")
        elif not is_private:
            name = "/" if parameter.kind is parameter.POSITIONAL_ONLY else parameter.name
            found.append(name if parameter.default is parameter.empty else f"{name}=")
    return found


def commands() -> dict[str, dict[str, bool]]:
    """Return the flags of each command, each with whether ``--help`` hides it."""

    def walk(command: click.Command, path: str) -> Iterator[tuple[str, dict[str, bool]]]:
        options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
        yield path, {flag: option.hidden for option in options for flag in (*option.opts, *option.secondary_opts)}
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                yield from walk(command.get_command(context, name), f"{path} {name}")

    return dict(walk(import_module("clusterkit.cli.main").cli, "clusterkit"))
