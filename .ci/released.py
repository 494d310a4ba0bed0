"""Runs the previous release's tests, documentation and examples against today's package.

    python .ci/released.py [interface] [tests] [programs]

released.toml names the release and the tests, and gives the reason for each exclusion.
"""

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from changed_tests import changed_tests
from interface import Interface, find_breaks

ROOT = Path(__file__).parents[1]
PLAN = tomllib.loads((ROOT / ".ci/released.toml").read_text(encoding="utf-8"))


def unpack(folder: Path) -> None:
    """Extract the release, or exit if this clone does not have it."""
    commit = PLAN["commit"]
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)  # noqa: S603, S607
    if archive.returncode:
        sys.exit(
            f"this step needs the commit {commit} of the previous release: in a shallow clone, run git fetch --unshallow"
        )
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)  # noqa: S607


def describe(folder: Path) -> Interface:
    """Return the interface of the package in a folder."""
    command = [sys.executable, str(ROOT / ".ci/interface.py")]
    described: Interface = json.loads(subprocess.check_output(command, cwd=folder))  # noqa: S603
    return described


def check_interface(release: Path) -> bool:
    """Print each difference that is not excused. Return whether there is none."""
    breaks = [f"{name} {change}" for name, change in find_breaks(describe(release), describe(ROOT))]
    problems = [change for change in breaks if change not in PLAN["changed"]]
    problems += [f"excused, but not true: {change}" for change in PLAN["changed"] if change not in breaks]
    print("\n".join(problems) or f"the interface of {PLAN['commit']} is intact")
    return not problems


def rewrite_imports(text: str, moved: dict[str, str]) -> str:
    """Return the source of a test with the present names of the modules that have moved."""

    def rewrite(found: re.Match[str]) -> str:
        package, imports = found[1], []
        for name, _, alias in (item.partition(" as ") for item in found[2].split(", ")):
            parent, _, module = moved.get(f"{package}.{name}", f"{package}.{name}").rpartition(".")
            imports.append(f"from {parent} import {module} as {alias or name}")
        has_moved = any(f"{package}.{name}" in moved for name in re.split("[, ]", found[2]))
        return "; ".join(imports) if has_moved else found[0]

    if moved:
        text = re.sub(rf"\b({'|'.join(map(re.escape, moved))})\b", lambda found: moved[found[0]], text)
    return re.sub(r"from (clusterkit[\w.]*) import ([\w, ]*\w)", rewrite, text)


def adapt(release: Path) -> None:
    """Change the lines of the release's tests that reach for a private name which is gone, or fail by chance."""
    for file in (release / "tests").rglob("*.py"):
        file.write_text(rewrite_imports(file.read_text(encoding="utf-8"), PLAN["moved"]), encoding="utf-8")
    for name, replacements in PLAN["replaced"].items():
        text = (release / name).read_text(encoding="utf-8")
        for old, new in replacements.items():
            if old not in text:
                sys.exit(f"{name} does not contain {old!r}")
            text = text.replace(old, new)
        (release / name).write_text(text, encoding="utf-8")


def run_tests(release: Path, parts: list[str]) -> bool:
    """Run the release's tests and programs, as far as they are named. Return whether they pass."""
    changed = changed_tests(release, ROOT) if "tests" in parts else []
    tests = [test for test in changed if test.startswith(tuple(PLAN["tests"]))]
    print(f"{len(tests)} tests or files of the release have changed", *tests, sep="\n  ", flush=True)
    tests += PLAN["programs"] if "programs" in parts else []
    cores = str(runpy.run_path(str(ROOT / "tests/support/cores.py"))["usable_cores"]())
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-n", cores, "-m", "not long", *tests]
    command += [f"--deselect={test}" for test in PLAN["excluded"]]
    shutil.copy(ROOT / "tests/support/resuming.py", release / "tests/support")
    command += ["-p", "tests.support.resuming"]
    environment = os.environ | {"PYTHONPATH": str(release)}
    if "CLUSTERKIT_TEST_RECORD" in environment:  # these tests have the same names as today's
        environment["CLUSTERKIT_TEST_RECORD"] += f"-{PLAN['commit']}"
    return not tests or not subprocess.run(command, cwd=release, env=environment, check=False).returncode  # noqa: S603


def main(parts: list[str]) -> bool:
    """Run the named parts, and return whether all of them pass."""
    with tempfile.TemporaryDirectory() as name:
        unpack(release := Path(name).resolve())
        is_intact = "interface" not in parts or check_interface(release)
        if parts == ["interface"]:
            return is_intact
        shutil.rmtree(release / "clusterkit")
        shutil.copytree(ROOT / "clusterkit", release / "clusterkit")
        (release / ".git").symlink_to(ROOT / ".git")  # its tests take still earlier releases from git
        adapt(release)
        return run_tests(release, parts) and is_intact


if __name__ == "__main__":
    sys.exit(not main(sys.argv[1:] or ["interface", "tests", "programs"]))
