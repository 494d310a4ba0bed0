"""Write docs/reference/api.md, the index of all exported names: ``python -m docs.scripts.make_api_page``."""

import re

from docs.scripts.definitions import ROOT, find_definition
from docs.scripts.make_site import DOCUMENTED_AT, FIRST, REFERENCE, RETURNED, exported, package_of, shown_name

PAGE = ROOT / "docs/reference/api.md"
INTRODUCTION = """# API reference

This page lists the names that programs use, each with the first sentence of its docstring. In a checkout, a name under "All names" links to
its source file, whose docstrings describe every method, argument and error. `help(clusterkit.Node)` or your editor shows them too.

To read the same docstrings as a searchable site, run `pip install -e '.[docs]' && python -m docs.scripts.make_site` in a
checkout and open `build/site/index.html`. There, each name under "All names" leads to its docstring, and so does each linked name in a guide."""
ALL_NAMES = """## All names

Import each name from the package that the head of its table names. A name that is marked "no import" is an object that a node or a
method gives you. For the back ends, follow the imports in their guides."""
ESSENTIALS = {
    "Node": "A member of a cluster. Each process opens one, and reaches every feature through it.",
    "web.lifespan": "Opens a `Node` in each worker of a FastAPI or Starlette application.",
    "sync.Node": "A member for code without asyncio, such as Django or Flask.",
    "connect": "A client of a running cluster, for scripts and other short-lived processes.",
    "Config": "The limits and timeouts of a node.",
    "GenServer": "The base class of actors.",
    "call": "Exports a method of an actor whose caller waits for the result.",
    "cast": "Exports a method of an actor whose sender does not wait.",
    "alarm": "Marks a method that runs at a saved time, even after a restart.",
    "Actors": "One actor with saved state for each key: `node.actors(Cart)`.",
    "Ref": "A reference to one actor on any node: `await node.start(Cart())`.",
    "message": "Registers a class of your own, so that it can be sent and stored.",
    "Store": 'Shared values by key: `node.store("carts")`.',
    "Topic": 'Publish and subscribe: `node.topic("news")`.',
    "Lock": 'A lock for the whole cluster: `node.lock("report")`.',
    "job": "Marks a function as a background job, for `node.jobs.enqueue`.",
    "cron": "Gives a job a schedule.",
    "current_job": "The running job, with its progress and its steps.",
    "ClusterError": "The base class of clusterkit's errors.",
    "testing.isolated": "Runs one actor in a test, without a network.",
}
"""The names that most programs need, and what each is for."""
SENTENCE = re.compile(r"(?:`+[^`]+`+|[^`])*?[.?](?= |$)")
"""Text up to the first full stop that ends a word and is not inside code."""


def text() -> str:
    """Return the page."""
    rows = "\n".join(f"| `{name}` | {purpose} |" for name, purpose in ESSENTIALS.items())
    sections = [INTRODUCTION, f"## What most programs need\n\n| from `clusterkit` | |\n|---|---|\n{rows}", ALL_NAMES]
    sections += [_section(folder, names) for folder, names in exported().items()]
    return "\n\n".join(sections) + "\n"


def _section(folder: str, names: list[tuple[str, str]]) -> str:
    """Return the heading and the table for the names of one folder, in the order of the site."""
    rows = {}
    for module, name in names:
        shown = f"{module.split('.')[2]}.{name}" if folder == "contrib" else name
        path, _ = DOCUMENTED_AT.get(name, (f"{module}.{name}", ""))
        rows[name] = _row(shown, path)
    for place in RETURNED.get(folder, {}):
        path = f"clusterkit.{place}"
        rows[path.rpartition(".")[2]] = _row(shown_name(path), path, " (no import)")
    first = [rows.pop(name) for name in FIRST.get(folder, "").split()]

    paragraphs = [f"### {REFERENCE[folder]}"]
    if folder == "errors":
        paragraphs.append("[Errors](errors.md) has the cause and the remedy of each.")
    paragraphs.append("\n".join([f"| from `{package_of(folder)}` | |", "|---|---|", *first, *rows.values()]))
    return "\n\n".join(paragraphs)


def _row(shown: str, path: str, note: str = "") -> str:
    module, _, name = path.rpartition(".")
    definition = find_definition(module, name)
    if not definition.docstring:
        raise ValueError(f"{path} has no docstring, and the API reference needs its first sentence")
    sentence = first_sentence(definition.docstring).replace("|", r"\|")
    return f"| [`{shown}`](../../{definition.file.relative_to(ROOT).as_posix()}){note} | {sentence} |"


def first_sentence(docstring: str) -> str:
    """Return the first sentence of a docstring, as one line of Markdown."""
    paragraph = " ".join(docstring.strip().partition("\n\n")[0].split())
    found = SENTENCE.match(paragraph)
    sentence = found[0] if found else paragraph.rstrip(":") + "."
    return sentence.replace("``", "`")


if __name__ == "__main__":
    PAGE.write_text(text(), encoding="utf-8")
