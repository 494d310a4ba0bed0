"""The examples of docs/guides/testing.md are tests, and pass; every test that the page shows is in one of them."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

HUNG = 240.0  # seconds
ROOT = Path(__file__).parents[3]
EXAMPLES = {each.name: each.read_text() for each in sorted((ROOT / "examples").glob("test_my_*.py"))}
BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/testing.md").read_text(), re.DOTALL)


def assert_passes(example: str, *options: str) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"examples/{example}", *options]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=HUNG, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "passed" in done.stdout
    assert "skipped" not in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES)
def test_example_passes(example: str) -> None:
    has_many = "seeds=" in EXAMPLES[example]  # each costs two seconds of processor time
    assert_passes(example, *(["--seeds=1"] if has_many else []))


@pytest.mark.long
@pytest.mark.repeats("test_example_passes")
def test_cluster_example_passes_under_all_its_seeds() -> None:
    assert_passes("test_my_cluster.py")


@pytest.mark.parametrize("block", [block for block in BLOCKS if "async def test_" in block])
def test_each_test_on_the_page_is_in_an_example_file(block: str) -> None:
    assert any(block in program for program in EXAMPLES.values())


def test_page_shows_at_least_four_tests() -> None:
    assert sum("async def test_" in block for block in BLOCKS) >= 4


def test_the_chat_example_tests_the_unchanged_recipe() -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/web.md").read_text(), re.DOTALL)
    [recipe] = [block for block in blocks if "class Conversation" in block]
    assert recipe[recipe.index("async def generate") :] in EXAMPLES["test_my_chat.py"]
