"""Write docs/reference/api.md, the index of all exported names, from their docstrings: ``python -m docs.scripts.make_api_page``."""

import ast
import inspect
import re
from importlib import import_module

from docs.scripts.make_site import IN_MODULES, REFERENCE, ROOT, exported, package_of

PAGE = ROOT / "docs/reference/api.md"
INTRODUCTION = """# API reference

This page lists the names that programs use. `help(clusterkit.Node)` or your editor shows the methods and arguments of each.
To read the same docstrings as a searchable site, run `pip install -e '.[docs]' && python -m docs.scripts.make_site` in a
checkout and open `build/site/index.html`."""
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


def written_docstring(module: str, name: str) -> str | None:
    """Return the docstring of a definition or an assignment, without importing its module, which may need a library."""
    body = ast.parse((ROOT / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8")).body
    for statement, following in zip(body, [*body[1:], None], strict=True):
        match statement:
            case ast.ClassDef(name=found) | ast.FunctionDef(name=found) if found == name:
                if (docstring := ast.get_docstring(statement)) is not None:  # an overload has none
                    return docstring
            case ast.AnnAssign(target=ast.Name(id=found)) | ast.Assign(targets=[ast.Name(id=found)]) if found == name:
                return ast.literal_eval(following.value) if isinstance(following, ast.Expr) else None
    return None


def row(folder: str, module: str, name: str) -> str:
    """Return the table row of a name, with the first paragraph of its docstring."""
    value = None if folder in IN_MODULES else getattr(import_module(package_of(folder)), name)
    docstring = inspect.getdoc(value) if callable(value) else written_docstring(module, name)
    summary = (docstring or f"A constant, described in `{module}`.").split("\n\n")[0]
    summary = re.sub(r"\s+", " ", summary).replace("``", "`").replace("|", r"\|")
    return f"| `{module.split('.')[2]}.{name}` | {summary} |" if folder == "contrib" else f"| `{name}` | {summary} |"


def text() -> str:
    """Return the page."""
    rows = "\n".join(f"| `{name}` | {purpose} |" for name, purpose in ESSENTIALS.items())
    sections = [INTRODUCTION, f"## What most programs need\n\n| from `clusterkit` | |\n|---|---|\n{rows}"]
    for folder, names in exported().items():
        if folder == "errors":
            listed = ", ".join(f"`{name}`" for _, name in names)
            sections.append(
                f"## Errors\n\n[Errors](errors.md) gives the cause and the remedy of each of these:\n\n{listed}."
            )
            continue
        rows = "\n".join(row(folder, module, name) for module, name in names)
        sections.append(f"## {REFERENCE[folder]}\n\n| from `{package_of(folder)}` | |\n|---|---|\n{rows}")
    return "\n\n".join(sections) + "\n"


if __name__ == "__main__":
    PAGE.write_text(text(), encoding="utf-8")
