"""docs/contributing/wire.md, as the tests read it: its text, its tables, and the client that is written from it."""

import re
import runpy
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/contributing/wire.md").read_text(encoding="utf-8")
CLIENT = ROOT / "examples" / "call_without_clusterkit.py"
VECTORS = dict(
    re.findall(r"^    (\w+) +([0-9a-f]+)$", re.sub(r"\n {5,}", "", PAGE.partition("### 14.4")[2]), re.MULTILINE)
)
"""The hex strings of an encrypted link, by their labels."""


def rows(heading: str, which: int = 0) -> list[list[str]]:
    """Return the cells of a table in the section with this heading, without the header row."""
    [section] = re.findall(rf"^#+ {re.escape(heading)}\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL)
    tables = re.findall(r"^\|[^\n]*\n\|[-| ]+\n((?:\|[^\n]*\n?)+)", section, re.MULTILINE)
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in tables[which].splitlines()]


def page_client() -> dict[str, Any]:
    """The names of the client that is written from the page alone."""
    return runpy.run_path(str(CLIENT))
