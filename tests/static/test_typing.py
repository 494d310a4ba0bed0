"""Both type checkers accept the repository, and find exactly the marked mistakes in typing_cases.py.

Each checker runs once, over the repository, the examples in the pages, and the cases with their ignore comments
removed.
"""

import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.support.pages import PAGES, blocks_of

pytestmark = [pytest.mark.slow, pytest.mark.essential]

ROOT = Path(__file__).parents[2]
HUNG = 1800.0  # seconds: the first run has no caches, and other tests run beside it
CASES = (ROOT / "tests" / "static" / "typing_cases.py").read_text()
TOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
TYPED = ("README", "actors", "supervision", "actors-by-key", "types", "deployment")
IGNORES = re.compile(r"# type: ignore\[[a-z-]+\]  # pyright: ignore  ")
SEVEN = {
    "wrong argument type",
    "missing argument",
    "wrong result type",
    "another server's method",
    "wrong argument on the proxy",
    "casting a method that returns",
    "unknown method",
}
Errors = dict[Path, list[tuple[int, str]]]
"""The line and the text of each error, by file."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write the cases without their ignore comments, and the actor examples from the pages."""
    folder = tmp_path_factory.mktemp("typing")
    (folder / "unmarked_cases.py").write_text(IGNORES.sub("", CASES))
    blocks = [block for page in PAGES if page.stem in TYPED for block in blocks_of(page) if block.kind == "python"]
    blocks += [block for block in blocks_of(ROOT / "docs/guides/store.md") if "LocalStore(" in block.text]
    for number, block in enumerate(blocks):
        (folder / f"block_{number}.py").write_text(block.text)
    return folder


def run(program: str, *arguments: object) -> str:
    """Run a checker, which finds the mistakes of the cases at least; return what it prints."""
    command = [str(Path(sys.executable).parent / program), *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HUNG, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


@cache
def mypy(folder: Path) -> Errors:
    found: Errors = {}
    for line in run("mypy", "--output=json", *TOOLS["mypy"]["files"], folder).splitlines():
        each: dict[str, Any] = json.loads(line)
        if each["severity"] == "error":
            file = folder / Path(each["file"]).name  # mypy's cache may name the folder of an earlier run
            found.setdefault(file if file.exists() else ROOT / each["file"], []).append((each["line"], each["message"]))
    return found


@cache
def pyright(folder: Path) -> Errors:
    found: Errors = {}
    cases = folder / "unmarked_cases.py"
    printed = run("pyright", "--outputjson", "--pythonpath", sys.executable, *TOOLS["pyright"]["include"], cases)
    for each in json.loads(printed)["generalDiagnostics"]:
        if each["severity"] == "error":
            found.setdefault(Path(each["file"]), []).append((each["range"]["start"]["line"] + 1, each["message"]))
    return found


each_checker = pytest.mark.parametrize("checker", [mypy, pyright], ids=["mypy", "pyright"])


@pytest.mark.timeout(HUNG + 10)
@each_checker
def test_the_repository_passes_the_type_checker(checker: Callable[[Path], Errors], folder: Path) -> None:
    assert {file: found for file, found in checker(folder).items() if not file.is_relative_to(folder)} == {}


@pytest.mark.timeout(HUNG + 10)
def test_the_code_blocks_of_the_pages_pass_mypy(folder: Path) -> None:
    assert {file: found for file, found in mypy(folder).items() if file.name.startswith("block_")} == {}


@pytest.mark.timeout(HUNG + 10)
@each_checker
def test_each_mistake_is_found_and_nothing_else(checker: Callable[[Path], Errors], folder: Path) -> None:
    marked = [(line, re.search(IGNORES.pattern + "# (.+)", text)) for line, text in enumerate(CASES.splitlines(), 1)]
    mistakes = {line: found[1] for line, found in marked if found}
    assert set(mistakes.values()) >= SEVEN
    found = checker(folder)[folder / "unmarked_cases.py"]
    assert {mistakes.get(line, f"{line}: {text}") for line, text in found} == {*mistakes.values()}
