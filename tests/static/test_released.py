"""The checks against the previous release notice planted faults. They run here on a small package of their own."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.pages import ROOT

PACKAGE = {
    "__init__.py": "from clusterkit.node import Node",
    "node.py": """
class Node:
    def __init__(self, name, port=0):
        self.ring = None
    def close(self, *, drain=True): ...
""",
    "locks.py": "class Locks:\n    def free(self, name): ...",
    "cli/main.py": """
import click
@click.group()
def cli(): ...
@cli.command()
@click.option("--wide")
def status(wide): ...
""",
}
DOCUMENTED = {
    "python": {
        "*.Locks.free": ["name"],
        "clusterkit.Node": ["name", "port="],
        "clusterkit.Node.close": ["*", "drain="],
        "clusterkit.Node.ring": None,
    },
    "commands": {"clusterkit status": ["--wide"]},
}
CHANGELOG = """
## Unreleased

- `Node.close` is gone,
  so use `aclose`.

## 1.0.0 (2027-01-04)

- An older line.
"""


@pytest.fixture
def tree(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci", ignore=shutil.ignore_patterns("__pycache__"))
    files = {f"clusterkit/{name}": text for name, text in PACKAGE.items()}
    files |= {".ci/documented.json": json.dumps(DOCUMENTED), "docs/contributing/changelog.md": CHANGELOG}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    list_as_gone(tmp_path)
    return tmp_path


def list_as_gone(tree, names="", programs=""):
    plan = f'version = "1.0.0"\ncommit = "0123abcd"\n[gone.names]\n{names}\n[gone.programs]\n{programs}\n'
    (tree / ".ci/released.toml").write_text(plan)


def plant(tree, old, new):
    [name] = [name for name, text in PACKAGE.items() if old in text]
    (tree / "clusterkit" / name).write_text(PACKAGE[name].replace(old, new))


def run(tree, *arguments):
    command = [sys.executable, "-B", *arguments]
    return subprocess.run(command, cwd=tree / ".ci", capture_output=True, text=True, timeout=120, check=False)


def problems(tree, check="names"):
    done = run(tree, "released.py", check)
    assert not done.stderr
    *found, _ = done.stdout.splitlines()
    assert done.returncode == bool(found)
    return found


@pytest.mark.parametrize(
    ("old", "new", "gone"),
    [
        ("def close", "def aclose", "clusterkit.Node.close"),
        ("self.ring", "self._ring", "clusterkit.Node.ring"),
        ("def free", "def release", "*.Locks.free"),
        ("drain=True", "gently=True", "clusterkit.Node.close(drain=)"),
        ("drain=True", "drain", "clusterkit.Node.close without drain="),
        ("port=0", "host='', port=0", "clusterkit.Node: the positional parameters were (name, port)"),
        ("--wide", "--long", "clusterkit status --wide"),
        ("def status", "def health", "clusterkit status"),
    ],
)
def test_a_planted_break_is_named(tree, old, new, gone):
    plant(tree, old, new)
    assert problems(tree) == [f"gone: {gone}"]


def test_a_new_default_a_new_option_and_a_moved_class_are_no_breaks(tree):
    plant(tree, "drain=True", "timeout=5, drain=False")
    (tree / "clusterkit/locks.py").rename(tree / "clusterkit/locking.py")
    assert problems(tree) == []


@pytest.mark.parametrize(
    ("line", "is_accepted"),
    [
        ("`Node.close` is gone, so use `aclose`.", True),
        ("Another line.", False),
        ("An older line.", False),
        ("", False),
    ],
)
def test_a_name_may_go_only_with_its_line_among_the_new_changes(tree, line, is_accepted):
    plant(tree, "def close", "def aclose")
    list_as_gone(tree, names=f'"clusterkit.Node.close" = "{line}"')
    assert (problems(tree) == []) is is_accepted


def test_a_listed_name_must_be_gone(tree):
    list_as_gone(tree, names='"clusterkit.Node.close" = "`Node.close` is gone"')
    [problem] = problems(tree)
    assert "not gone: clusterkit.Node.close" in problem


def test_a_program_may_go_only_with_its_line_of_the_changelog(tree):
    list_as_gone(tree, programs='"tests/test_pages.py::test_cart" = "Another line."')
    [problem] = problems(tree, "programs")
    assert "test_cart" in problem


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_clone_without_the_history_fails_the_check_of_programs(tree):
    subprocess.run(["git", "init", "-q"], cwd=tree, check=True)
    done = run(tree, "released.py", "programs")
    assert done.returncode == 1
    assert "git fetch --unshallow" in done.stderr


def test_the_imports_of_the_releases_tests_follow_a_name_that_has_moved_and_drop_one_that_is_gone(tree):
    old = "from clusterkit.node import (\n    Locks as L,\n    Node,\n)\nif True:\n    from clusterkit.old import Gone"
    program = "import sys, moved_imports; print(moved_imports.follow_moves(sys.argv[1]))"
    assert run(tree, "-c", program, old).stdout.splitlines() == [
        "from clusterkit.locks import Locks as L; from clusterkit.node import Node",
        *[""] * 3,
        "if True:",
        "    pass",
    ]
