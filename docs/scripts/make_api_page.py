"""Write docs/reference/api.md, the index of all exported names: ``python -m docs.scripts.make_api_page``."""

from docs.scripts.make_site import REFERENCE, ROOT, exported, package_of

PAGE = ROOT / "docs/reference/api.md"
INTRODUCTION = """# API reference

This page lists the names that programs use. `help(clusterkit.Node)` or your editor shows the methods and arguments of each.
To read the same docstrings as a searchable site, run `pip install -e '.[docs]' && python -m docs.scripts.make_site` in a
checkout and open `build/site/index.html`. There, each heading under "All names" leads to its docstrings."""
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


def text() -> str:
    """Return the page."""
    rows = "\n".join(f"| `{name}` | {purpose} |" for name, purpose in ESSENTIALS.items())
    sections = [INTRODUCTION, f"## What most programs need\n\n| from `clusterkit` | |\n|---|---|\n{rows}"]
    sections.append("## All names\n\nImport them from `clusterkit`, unless a section names another package.")
    for folder, names in exported().items():
        listed = ", ".join(
            f"`{module.split('.')[2]}.{name}`" if folder == "contrib" else f"`{name}`" for module, name in names
        )
        if folder == "errors":
            listed = "[Errors](errors.md) lists all classes, with the cause and the remedy of each"
        elif package_of(folder) != "clusterkit":
            listed = f"From `{package_of(folder)}`: {listed}"
        sections.append(f"### {REFERENCE[folder]}\n\n{listed}.")
    return "\n\n".join(sections) + "\n"


if __name__ == "__main__":
    PAGE.write_text(text(), encoding="utf-8")
