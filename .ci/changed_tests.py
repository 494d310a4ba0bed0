"""Finds the tests of a release that today's suite does not run in the same form."""

import ast
import re
from pathlib import Path

_PLACING = re.compile(r"pytest\.mark\.(quick|slow|essential|weekly|law|timeout\([^()]*\))")  # CI still runs such a test
_SHARED = ""  # the part of a file that is not a test function


def _parts(file: Path) -> dict[str, str]:
    """Return each test function of a file and the rest, without layout, imports, pytest's hooks and `_PLACING`."""
    text = file.read_bytes().decode(errors="surrogateescape") if file.exists() else ""
    if file.suffix != ".py":
        return {_SHARED: "".join(text.split("```")[1::2]) if file.suffix == ".md" else text}
    parts = {_SHARED: ""}
    for node in ast.parse(text).body:
        name, source = getattr(node, "name", ""), ast.unparse(node)
        if source.startswith("pytestmark ="):
            source = re.sub(r"pytestmark =|[][, ]", "", _PLACING.sub("", source))
        if name.startswith("test_"):
            parts[name] = _PLACING.sub("", source).replace("@\n", "")
        elif not (isinstance(node, ast.Import | ast.ImportFrom) or name.startswith("pytest_")):
            parts[_SHARED] += source
    return parts


def _uses(user: Path, text: str, file: Path) -> bool:
    """Return whether a module imports a file, names it or its folder of data, or gets fixtures from it."""
    if file.name == "conftest.py":
        return user.is_relative_to(file.parent)
    if file.suffix == ".md":
        return user.match("test_*.py") and f'{file.name}"' in text
    package = ".".join(file.parent.parts)
    names = [f"{package}.{file.stem}"]
    if file.suffix != ".py" or file.parent == user.parent or file.parent.name in text:  # names such as tasks.py recur
        names.append(f'{file.name}"')
    if file.is_relative_to(user.parent) or (file.parts[0] == "examples" and "example" in text.lower()):
        depth = 1 if file.parts[0] == "examples" else max(3, len(user.parent.parts))
        names += [f'"{outermost}' for outermost in file.with_suffix("").parts[depth : depth + 1]]
    return any(name in text for name in names) or (f"from {package} import" in text and file.stem in text)


def changed_tests(release: Path, today: Path) -> list[str]:
    """Return the tests that have changed or vanished, and the files whose other code, helpers or data have."""
    found = (file for folder in ("tests", "docs", "examples") for file in sorted((release / folder).rglob("*")))
    files = [file.relative_to(release) for file in found if file.is_file() and "__pycache__" not in file.parts]
    files = [file for file in files if file != Path("tests/support/selection.py")]  # it names tests, and uses none
    texts = {file: (release / file).read_text(encoding="utf-8") for file in files if file.suffix == ".py"}
    changed: dict[Path, list[str]] = {}
    for file in files:
        if not (today / file).exists() or (today / file).read_bytes() != (release / file).read_bytes():
            present = _parts(today / file)
            changed[file] = [name for name, part in _parts(release / file).items() if present.get(name) != part]
    whole = [file for file, names in changed.items() if _SHARED in names]
    for file in whole:  # it grows by the users of helpers, but not by those of a test file that is itself unchanged
        if _SHARED in changed.get(file, ()) or not file.match("test_*.py"):
            whole += [user for user, text in texts.items() if user not in whole and _uses(user, text, file)]
    singles = [f"{file}::{name}" for file, names in changed.items() if file not in whole for name in names if name]
    return [*(str(file) for file in whole if file.match("test_*.py")), *singles]
