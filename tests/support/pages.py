"""Extracts the code blocks of the README and the docs, and runs them. A block's language and content decide how.

- ``python`` with ``>>>``: a doctest.
- ``python`` with ``asyncio.run`` or ``simulate``: a program. The ``text`` block after it is its output; ``...`` stands for anything.
- other ``python``: a fragment, in which ``await`` may stand outside of functions. ``node`` is a node in a ring, and `PAGE_SETUP`
  defines the other names that a page assumes. IP addresses are replaced with the address of a running test node.
- ``console``: commands, checked by `tests.integration.docs.test_pages`. ``sh``: commands for another machine. ``text``: output.
"""

import ast
import asyncio
import contextlib
import doctest
import io
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from clusterkit import Node

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "examples" / "README.md", ROOT / "docs" / "contents.md"]
PAGES += sorted((ROOT / "docs").glob("*/*.md"))
FENCED = re.compile(
    r"^```(?P<kind>\w*)\n(?P<text>.*?)^```$(?:\n+```text\n(?P<prints>.*?)^```$)?", re.MULTILINE | re.DOTALL
)
IP_ADDRESS = re.compile(r"(@?)\b\d+\.\d+\.\d+\.\d+\b(?::\d+)?")  # replaced, so that no block dials a real host
TIMEOUT = 60.0

PAGE_SETUP = {
    "cache.md": """
from starlette.applications import Starlette
app = Starlette()
""",
    "locks.md": """
from asyncio import sleep
from contextlib import suppress
from pathlib import Path
from clusterkit import Fence, Lock, LockLost
async def collect(): return ""
async def work(*_): await sleep(0)
train = schedule = work
async def make_report(): await work()
Path("reports").mkdir(exist_ok=True)
""",
    "web.md": """
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from clusterkit import GenServer
class Stock(GenServer): ...
""",
    "store.md": "carts = node.store('carts')",
    "topics.md": "room = node.topic('room:42')",
}


@dataclass(frozen=True)
class Block:
    """A fenced block: its page, its first line, its language, its text, and what it prints, if the page says so."""

    page: Path
    line: int
    kind: str
    text: str
    prints: str | None

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"

    @property
    def is_doctest(self) -> bool:
        return self.text.startswith(">>>")

    @property
    def is_program(self) -> bool:
        return "asyncio.run(" in self.text or "\nsimulate(" in self.text

    def compiled(self, text: str) -> Any:
        """Compile source code so that tracebacks show the page's line numbers."""
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        return compile("\n" * (self.line - 1) + text, str(self.page), "exec", flags, dont_inherit=True)


def blocks_of(page: Path) -> Iterator[Block]:
    """Yield the blocks of a page."""
    text = page.read_text(encoding="utf-8")
    for found in FENCED.finditer(text):
        line = text.count("\n", 0, found.start("text")) + 1
        yield Block(page, line, found["kind"], found["text"], found["prints"])


def run(blocks: list[Block]) -> None:
    """Run the Python blocks of one page in order. An error names the page and the line."""
    names: dict[str, Any] = {}
    for block in blocks:
        module = module_for(block.page, f"{block.page.stem}_{block.line}".replace("-", "_"))
        sys.modules[module.__name__] = module  # types that are sent between nodes are looked up here
        module.__dict__.update({name: value for name, value in names.items() if not name.startswith("__")})
        names = module.__dict__
        try:
            _run(block, names)
        except Exception as error:
            raise AssertionError(f"{block}: {type(error).__name__}: {error}") from error
        finally:
            del sys.modules[module.__name__]
            if hasattr(engine := names.get("engine"), "dispose"):  # a program leaves its connections to its exit
                engine.dispose()


def module_for(page: Path, name: str) -> ModuleType:
    """Return an empty module for code from a page. Without a loader, a traceback through it would warn."""
    return module_from_spec(ModuleSpec(name, SourceFileLoader(name, str(page)), origin=str(page)))


def _run(block: Block, names: dict[str, Any]) -> None:
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        if block.is_doctest:
            _run_doctest(block, names)
        elif block.is_program:
            assert not re.search(r"\b(?!127\.)\d+\.\d+\.\d+\.\d+\b", block.text), "a program may only dial this machine"
            exec(block.compiled(block.text), names)
        elif "await " not in block.text and "async with" not in block.text and "clusterkit.sync" in block.text:
            exec(block.compiled(block.text), names)  # blocking calls need a thread without an event loop
        else:
            asyncio.run(_run_fragment(block, names, printed))
    if block.prints is not None:
        pattern = re.escape(block.prints).replace(r"\.\.\.", ".*")
        assert re.fullmatch(pattern, printed.getvalue()), f"it printed {printed.getvalue()!r}"


def _run_doctest(block: Block, names: dict[str, Any]) -> None:
    said: list[str] = []
    runner = doctest.DocTestRunner(verbose=False)
    test = doctest.DocTestParser().get_doctest(block.text, names, str(block), str(block.page), block.line - 1)
    assert runner.run(test, out=said.append, clear_globs=False).failed == 0, "".join(said)
    names.update(test.globs)


async def _run_fragment(block: Block, names: dict[str, Any], printed: io.StringIO) -> None:
    if "await " not in block.text and "async with" not in block.text:
        exec(block.compiled(block.text), names)
        return
    ring = (re.findall(r'\.join\("(\w+)"', block.text) or ["demo"])[0]
    async with (
        asyncio.timeout(TIMEOUT),
        Node("seed@127.0.0.1:0") as seed,
        Node("here@127.0.0.1:0", database="memory") as node,
    ):
        await seed.ring.join(ring)
        if ".join(" not in block.text:
            await node.ring.join(ring, [seed.id.address])
        names["node"] = node
        exec(PAGE_SETUP.get(block.page.name, ""), names)
        text = IP_ADDRESS.sub(lambda found: "@127.0.0.1:0" if found[1] else seed.id.address, block.text)
        work = asyncio.ensure_future(_evaluated(block.compiled(text), names))
        if "async for" in block.text:  # streams are endless, so cancel the block once it has printed two lines
            while not work.done() and printed.getvalue().count("\n") < 2:
                await asyncio.sleep(0.01)
            work.cancel()
        await asyncio.wait({work})
        if not work.cancelled():
            work.result()


async def _evaluated(code: Any, names: dict[str, Any]) -> None:
    coroutine = eval(code, names)
    if coroutine is not None:
        await coroutine
