"""The manual's statements about the code are true, and its links resolve."""

import asyncio
import atexit
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from clusterkit import Node
from clusterkit.testing import ports
from tests.conftest import COOKIE, eventually
from tests.support import forked
from tests.support.pages import PAGES, ROOT, blocks_of

ENVIRONMENT = os.environ | {"CLUSTERKIT_COOKIE": COOKIE, "PYTHONPATH": str(ROOT)}


@asynccontextmanager
async def app(
    *arguments: str | Path, environment: Mapping[str, str] = ENVIRONMENT, cwd: Path | None = None
) -> AsyncIterator[forked.Process]:
    process = await forked.start(sys.executable, *arguments, env=environment, cwd=cwd, stdout=subprocess.PIPE)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def free_port() -> int:
    """Return a free port for a program, reserved against other users where the platform allows that."""
    held = ports.hold_port()
    port = int(held.getsockname()[1])
    if ports.AVAILABLE:
        atexit.register(held.close)
    else:
        held.close()
    return port


def waits_for_signals(process: int) -> bool:
    """Whether a process has installed a SIGTERM handler, which Python does not do by default."""
    [caught] = re.findall(r"^SigCgt:\t(\w+)$", Path(f"/proc/{process}/status").read_text(), re.MULTILINE)
    return bool(int(caught, 16) & 1 << signal.SIGTERM - 1)


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs /proc")
async def test_the_program_without_arguments_reads_the_environment(tmp_path: Path) -> None:
    [program] = [block for page in PAGES for block in blocks_of(page) if "with Node() as node" in block.text]
    (path := tmp_path / "app.py").write_text(program.text)
    settings = ENVIRONMENT | {"CLUSTERKIT_ADDRESS": "a@127.0.0.1:0", "CLUSTERKIT_RING": "demo"}
    async with asyncio.timeout(60), app(path, environment=settings) as process:
        await eventually(lambda: waits_for_signals(process.pid))
        process.terminate()
        assert await process.wait() == 0


async def test_every_counter_of_a_node_is_explained() -> None:
    page = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    [table] = re.findall(r"^\| name \| counts \|\n\|[-|]+\n((?:\|.*\n)+)", page, re.MULTILINE)
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as node:
        assert set(re.findall(r"^\| `(\w+)`", table, re.MULTILINE)) == set(node.stats())


def test_every_folder_of_the_package_is_in_the_table_of_layers() -> None:
    page = (ROOT / "docs/contributing/architecture.md").read_text(encoding="utf-8")
    layers = page.partition("## Layers")[2].partition("\n## ")[0]
    package = ROOT / "clusterkit"
    files = [
        path for layer in ("", "base", "core", "services", "node") for path in (package / layer).glob("*/__init__.py")
    ]
    folders = {path.parent.relative_to(package).as_posix() for path in files} - {"core", "services"}
    assert folders == set(re.findall(r"`([\w/]+)/`", re.sub(r"(?m)^(\| [^|]+\|).*", r"\1", layers)))


def test_every_file_that_the_page_on_architecture_names_exists() -> None:
    page = (ROOT / "docs/contributing/architecture.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`(\w+/[\w/]*\w\.py)`", page))
    for folder, files in re.findall(r"^\| `(\w+/)`(?:, `\w+/`)* \|.*\| ([^|]*) \|$", page, re.MULTILINE):
        named |= {folder + file for file in re.findall(r"`(\w+\.py)`", files)[:1]}
    package = ROOT / "clusterkit"  # a path may begin inside the folder that its section is about
    assert len(named) > 15
    assert [path for path in sorted(named) if not ((ROOT / path).exists() or any(package.rglob(path)))] == []


@pytest.mark.parametrize(
    "path", [*PAGES, *sorted(ROOT.glob("docs/*/design/*.md"))], ids=lambda path: f"{path.parent.name}/{path.stem}"
)
def test_every_link_and_anchor_in_a_page_resolves(path: Path) -> None:
    for target, anchor in re.findall(r"\]\(([\w./-]*)#?([\w-]*)\)", path.read_text(encoding="utf-8")):
        found = (path.parent / target).resolve() if target else path
        assert found.exists(), target
        if anchor:
            headings = re.findall(r"^#+ (.+)$", found.read_text(encoding="utf-8"), re.MULTILINE)
            assert anchor in {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}, anchor


def test_every_page_that_the_code_names_exists() -> None:
    """Error messages and docstrings send their readers to pages of the manual."""
    files = [path for folder in ("clusterkit", "examples") for path in (ROOT / folder).rglob("*.py")]
    named = {page for path in files for page in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text(encoding="utf-8"))}
    assert len(named) > 20
    assert [page for page in sorted(named) if not (ROOT / page).exists()] == []
