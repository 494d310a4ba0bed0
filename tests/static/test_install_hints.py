"""The name clusterkit on PyPI belongs to another project, so no page, help text or error may point there."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PLACES = ("README.md", "pyproject.toml", "clusterkit", "docs", "examples", "benchmarks", "tests", ".ci", ".github")
FROM_PYPI = re.compile(
    r"""\b(?:pipx?\d*|uv)\b[^\n]*\b(?:install|add)\b[^\n]*[\s'"]clusterkit(\[[^]\n]*\])?(?![\w./-]|\[|\s+@)"""
)


def texts() -> dict[str, str]:
    """The text of every file in the repository, by path."""
    paths = [path for place in PLACES for path in (ROOT / place, *(ROOT / place).rglob("*")) if path.is_file()]
    found = {}
    for path in paths:
        if path != Path(__file__) and "__pycache__" not in path.parts:
            found[str(path.relative_to(ROOT))] = path.read_bytes().decode(errors="replace")
    return found


def test_no_file_suggests_installing_clusterkit_from_pypi() -> None:
    found = texts()
    assert len(found) > 500
    assert {path: match.group() for path, text in found.items() if (match := FROM_PYPI.search(text))} == {}
