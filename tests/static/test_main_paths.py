"""The two paths that docs/contributing/architecture.md follows: a remote call and ``ring.insert``.

A reader of these paths can search for any class by its name, and the page names the files that really run.
"""

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Awaitable
from functools import cache
from pathlib import Path

from clusterkit import GenServer, call
from tests.conftest import ROOT, NodeFactory

PACKAGE = ROOT / "clusterkit"
PUBLIC_TWINS = {
    "Node",  # the blocking API has the same names on purpose
    "Ref",
    "GenServer",  # declared again for type checkers
    "Supervisor",
}


class Echo(GenServer):
    @call
    async def echo(self, text: str) -> str:
        return text


async def files_entered(operation: Awaitable[object]) -> set[Path]:
    """Return the files of the package in which this thread runs a function until ``operation`` returns."""
    names: set[str] = set()
    former = sys.getprofile()
    sys.setprofile(lambda frame, _event, _argument: names.add(frame.f_code.co_filename))
    try:
        await operation
    finally:
        sys.setprofile(former)
    return {path for path in map(Path, names) if path.is_relative_to(PACKAGE)}


async def files_of_a_call(start_node: NodeFactory) -> set[Path]:
    """Return the files that all of many calls enter. That leaves out the first call's work, and that of timers."""
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    await b.start(Echo(), name="echo")
    proxy = a.ref(Echo, "echo", on=b.id).proxy

    async def one_call() -> None:
        await proxy.echo("hello")

    return set.intersection(*[await files_entered(one_call()) for _ in range(50)])


async def files_of_an_insert(start_node: NodeFactory) -> set[Path]:
    """Return the files that an insert enters. It never suspends, so nothing else runs meanwhile."""
    a = await start_node("a")
    await start_node("b", seeds=(a,))
    c = await start_node("c")
    return await files_entered(a.ring.insert(c.id))


@cache
def files_by_class_name() -> dict[str, list[Path]]:
    found = defaultdict(list)
    for path in PACKAGE.rglob("*.py"):
        for name in re.findall(r"^ *class (\w+)[(\[:]", path.read_text(encoding="utf-8"), re.MULTILINE):
            found[name].append(path)
    return found


def names_used_twice(files: set[Path]) -> dict[str, list[Path]]:
    """Return the class names of these files that another class of the package has too."""
    nodes = [node for path in files for node in ast.parse(path.read_text(encoding="utf-8")).body]
    names = {node.name for node in nodes if isinstance(node, ast.ClassDef)} - PUBLIC_TWINS
    assert len(names) > 20
    return {name: paths for name in names if len(paths := files_by_class_name()[name]) > 1}


def section(heading: str) -> str:
    page = (ROOT / "docs/contributing/architecture.md").read_text(encoding="utf-8")
    return page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def named_in(text: str) -> set[str]:
    """Return the files that a text names. A name may leave out the first folders."""
    return set(re.findall(r"`([\w/]+\.py)`", text))


def named_in_steps(text: str) -> set[str]:
    return named_in("".join(re.findall(r"^(?:\d\.|  ) \S.*", text, re.MULTILINE)))


async def test_the_page_follows_a_remote_call_whose_classes_have_names_of_their_own(start_node: NodeFactory) -> None:
    files, text = await files_of_a_call(start_node), section("A remote call")
    named, steps = named_in(text), named_in_steps(text)

    assert names_used_twice(files) == {}
    assert [path for path in files if not any(map(path.match, named))] == []
    assert [name for name in steps if not any(path.match(name) for path in files)] == []
    assert f"{len(steps)} files" in text


async def test_the_page_follows_an_insert_whose_classes_have_names_of_their_own(start_node: NodeFactory) -> None:
    files = await files_of_an_insert(start_node)
    steps = named_in_steps(section("An insert").partition("**After the return.**")[0])

    assert names_used_twice(files) == {}
    assert len(steps) > 10
    assert [name for name in steps if not any(path.match(name) for path in files)] == []
