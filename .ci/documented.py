"""Lists the names, parameters, commands and options that the user docs show, for the list of a release.

    python .ci/documented.py > .ci/documented.json

The user docs are README.md, examples/, and docs/ without contributing/ and scripts/. These count as shown:

- all that the API reference has, with its members and their parameters;
- each name that a page or an example imports from clusterkit, or writes with its dots;
- a member that the reference hides, if a page or an example uses it, as in ``node.kernel``;
- each command with the options in its ``--help``, and the hidden options that a page names.
"""

import inspect
import json
import re
from collections.abc import Iterator
from importlib import import_module

from lookup import MISSING, ROOT, commands, find, instance_attributes, parameters

IMPORT = re.compile(r"from (clusterkit[\w.]*) import (\([^)]*\)|[\w, ]+)")
DOTTED = re.compile(r"(?<![\w/.-])clusterkit(?:\.[A-Za-z_]\w*)+")
FIXTURE = re.compile(r"`(\w+_jobs)`")
VARIABLES = {"GossipRing": "ring", "GenServer": "self"}
"""The usual variable for an instance of a class, unless it is the name of the class in lower case."""


def read_user_docs() -> str:
    """Return the text of all pages and examples."""
    pages = [path for path in (ROOT / "docs").rglob("*.md") if "contributing" not in path.relative_to(ROOT).parts]
    examples = [path for path in (ROOT / "examples").rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    return "\n".join(path.read_text("utf-8", "ignore") for path in sorted([ROOT / "README.md", *pages, *examples]))


def in_reference() -> Iterator[tuple[str, bool]]:
    """Yield each key of the API reference, and whether the reference shows how to call it."""
    site = import_module("docs.scripts.make_site")
    returned = {f"clusterkit.{folder}.{place}" for folder, places in site.RETURNED.items() for place in places}
    exported_as = {path: name for name, (path, _) in site.DOCUMENTED_AT.items()}
    for folder, entries in site.entries().items():
        for entry in entries:
            module, _, name = entry.path.rpartition(".")
            package = ".".join(module.split(".")[:3]) if folder == "contrib" else site.package_of(folder)
            key = f"*.{name}" if entry.path in returned else f"{package}.{exported_as.get(entry.path, name)}"
            found = find(key)
            is_constructed = name in site.CONSTRUCTED.split() or hasattr(found, "__dataclass_fields__")
            yield key, is_constructed or not inspect.isclass(found)
            yield from ((key + member, True) for member in site.shown_by(entry) if member)


def in_text(text: str) -> Iterator[str]:
    """Yield what the docs import or write with its dots. Some of these are only the names of loggers or actors."""
    for module, names in IMPORT.findall(text):
        yield from (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))
    for key in DOTTED.findall(text):
        found = find(key)
        is_bare_folder = inspect.ismodule(found) and not getattr(found, "__file__", None)
        if not key.endswith("__path__") and not is_bare_folder:
            yield key
    yield from (f"clusterkit.testing.plugin.{name}" for name in FIXTURE.findall(text))


def used_members(key: str, uses: set[tuple[str, str]], *, is_in_reference: bool) -> set[str]:
    """Return the members of a class that the docs use. Each use is the word before a dot and the word after it.

    For a class outside the reference, any word may precede the dot. For a class inside it, only its name or its usual
    variable counts.
    """
    name = key.rpartition(".")[2]
    owners = (name, VARIABLES.get(name, name.lower()))
    used = {member for owner, member in uses if owner in owners or not is_in_reference}
    ours = [base for base in find(key).__mro__ if base.__module__.startswith("clusterkit")]
    return used & {member for base in ours for member in (*vars(base), *instance_attributes(base))}


def shown_names(text: str) -> dict[str, list[str] | None]:
    """Return each key that the docs show, with its parameters if they show how to call it."""
    reference = dict(in_reference())
    is_called = {key: True for key in in_text(text) if find(key) is not MISSING} | reference

    uses = set(re.findall(r"(\w*)\.(?=([A-Za-z]\w*))", text))
    for key in [key for key in is_called if inspect.isclass(find(key))]:
        for member in used_members(key, uses, is_in_reference=key in reference):
            is_called.setdefault(f"{key}.{member}", True)
    return {key: parameters(find(key)) if is_called[key] else None for key in sorted(is_called)}


def shown_commands(text: str) -> dict[str, list[str]]:
    """Return each command with the flags that its help or the docs show."""
    named = set(re.findall(r"(?<![\w-])--?[A-Za-z][\w-]*", text))
    return {
        path: sorted(flag for flag, is_hidden in flags.items() if not is_hidden or flag in named)
        for path, flags in commands().items()
    }


def as_json(section: dict[str, list[str]] | dict[str, list[str] | None]) -> str:
    """Write an object with one entry on each line, so that the lists of two releases are easy to compare."""
    return "{\n" + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in section.items()) + "\n}"


if __name__ == "__main__":
    docs = read_user_docs()
    print(f'{{"python": {as_json(shown_names(docs))},\n"commands": {as_json(shown_commands(docs))}}}')
