"""Describes the public interface, and finds the differences that would break a program.

``python .ci/interface.py`` prints the description as JSON. Run it in the folder of a release, whose API reference says what
is public. The package that it describes is the one in that folder.
"""

import dataclasses
import inspect
import json
import re
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Unpack, get_args, get_origin

Parameter = dict[str, Any]
"""``position`` (None for a keyword), and ``default`` (None if it is required)."""
Interface = dict[str, dict[str, Parameter]]

INTERNAL = "internal members"
"""The entry with the members of public classes that look public, but are not in the reference."""
_CALLED = ("__init__", "__call__", "__getitem__")


def _parameter(default: object, *, position: int | None = None) -> Parameter:
    shown = re.sub(r" at 0x\w+", "", repr(default)).partition("environ({")[0]
    return {"position": position, "default": None if default is inspect.Parameter.empty else shown}


def _parameters(value: object) -> dict[str, Parameter]:
    function = getattr(value, "__func__", None) or getattr(value, "_method", value)  # the second for `Node.lock`
    capability = value.load() if type(value).__name__ == "Provided" and hasattr(value, "load") else None
    if inspect.isclass(capability := getattr(value, "_make", capability)):  # as for `Node.actors`, in either release
        function = capability.__call__
    found: dict[str, Parameter] = {}
    if inspect.isfunction(function):
        for position, (name, given) in enumerate(inspect.signature(function).parameters.items()):  # noqa: TID251
            if given.kind is given.VAR_KEYWORD and get_origin(given.annotation) is Unpack:
                found |= dict.fromkeys(get_args(given.annotation)[0].__annotations__, _parameter(...))
            elif given.kind in (given.VAR_POSITIONAL, given.VAR_KEYWORD):
                found["*" if given.kind is given.VAR_POSITIONAL else "**"] = _parameter(())
            elif given.kind is given.POSITIONAL_ONLY:
                found[str(position)] = _parameter(given.default, position=position)
            else:
                found[name] = _parameter(given.default, position=None if given.kind is given.KEYWORD_ONLY else position)
    return found


def _names() -> Iterator[tuple[str, object]]:
    site = import_module("docs.scripts.make_site")
    for folder, names in site.exported().items():
        for module, name in names:
            package = module if folder in site.IN_MODULES else site.package_of(folder)
            if name == "TaskBackend" and sys.version_info < (3, 12):
                continue  # it needs Django 6
            yield f"{package}.{name}", (value := getattr(import_module(package), name))
            hidden = site.HIDDEN_MEMBERS.get(name, "").split()  # not UNLISTED_MEMBERS, which only the site hides
            for member in dir(value) if inspect.isclass(value) else ():
                is_ours = any(member in vars(base) and "clusterkit" in base.__module__ for base in value.__mro__)
                if is_ours and member not in hidden and (not member.startswith("_") or member in _CALLED):
                    yield f"{package}.{name}.{member}", inspect.getattr_static(value, member)


def describe() -> Interface:
    """Return the parameters of each public name, the settings, and the options of each command."""
    found = {name: _parameters(value) for name, value in _names()}
    site = import_module("docs.scripts.make_site")
    tables = [*site.HIDDEN_MEMBERS.items(), *site.UNLISTED_MEMBERS.items()]
    found[INTERNAL] = {f"{name}.{member}": {} for name, members in tables for member in members.split()}
    config = import_module("clusterkit").Config()
    found["settings"] = {field.name: _parameter(getattr(config, field.name)) for field in dataclasses.fields(config)}
    for _, name, command in import_module("docs.scripts.make_cli_page").commands():
        found[f"command {name}"] = {
            flag: _parameter(inspect.Parameter.empty if option.required else option.default)
            for option in command.params
            for flag in (*option.opts, *option.secondary_opts)
            if flag.startswith("-")
        }
    return found


def find_breaks(before: Interface, after: Mapping[str, dict[str, Parameter]]) -> Iterator[tuple[str, str]]:
    """Yield each name that a program for ``before`` could no longer use in the same way, with the difference."""
    for name, parameters in before.items():
        if name == INTERNAL:
            for member in sorted(after[name].keys() - parameters.keys()):
                yield member, "is a new internal member of a public class: begin its name with an underscore"
        elif name not in after:
            yield name, "is gone"
        if name == INTERNAL or name not in after:
            continue
        for parameter, old in parameters.items():
            if (new := after[name].get(parameter)) is None:
                yield name, f"has lost {parameter}"
            elif old["position"] not in (None, new["position"]):
                yield name, f"has moved {parameter}"
            elif old["default"] not in (None, new["default"]):
                yield name, f"has changed the default of {parameter} from {old['default']} to {new['default']}"
        for parameter, new in after[name].items():
            if parameters and parameter not in parameters and new["default"] is None:
                yield name, f"requires the new {parameter}"


if __name__ == "__main__":
    sys.path.insert(0, str(Path.cwd()))
    print(json.dumps(describe()))
