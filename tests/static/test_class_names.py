"""One class name means one class, so a search for a name finds one thing."""

import re
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "clusterkit"


def test_no_class_has_the_name_of_another() -> None:
    files: defaultdict[str, set[str]] = defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        for name in re.findall(r"^class ([A-Z]\w*)", path.read_text(encoding="utf-8"), re.MULTILINE):
            files[name].add(path.relative_to(PACKAGE).as_posix())
    assert {name: its for name, its in files.items() if len(its) > 1} == {}
