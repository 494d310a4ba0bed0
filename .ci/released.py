"""Runs the previous release's tests, documentation and examples against today's package.

    python .ci/released.py [interface] [tests] [programs]

released.toml names the release and the tests, and gives the reason for each exclusion.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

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


def replace_private_names(release: Path) -> None:
    """Change the lines of the release's tests that reach for a private name which is gone, or fail by chance."""
    for name, replacements in PLAN["replaced"].items():
        text = (release / name).read_text(encoding="utf-8")
        for old, new in replacements.items():
            if old not in text:
                sys.exit(f"{name} does not contain {old!r}")
            text = text.replace(old, new)
        (release / name).write_text(text, encoding="utf-8")


def run_tests(release: Path, part: str) -> bool:
    """Run one part of the release's tests. Return whether they pass."""
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-n", str((os.cpu_count() or 1) + 2)]
    command += ["-m", PLAN[part]["marks"], *PLAN[part]["paths"]]
    command += [f"--deselect={test}" if "::" in test else f"--ignore={test}" for test in PLAN["excluded"]]
    environment = os.environ | {"PYTHONPATH": str(release)}
    return not subprocess.run(command, cwd=release, env=environment, check=False).returncode  # noqa: S603


def main(parts: list[str]) -> bool:
    """Run the named parts, and return whether all of them pass."""
    with tempfile.TemporaryDirectory() as name:
        unpack(release := Path(name).resolve())
        results = [check_interface(release)] if "interface" in parts else []
        shutil.rmtree(release / "clusterkit")
        shutil.copytree(ROOT / "clusterkit", release / "clusterkit")
        (release / ".git").symlink_to(ROOT / ".git")  # its tests take still earlier releases from git
        replace_private_names(release)
        results += [run_tests(release, part) for part in parts if part != "interface"]
        return all(results)


if __name__ == "__main__":
    sys.exit(not main(sys.argv[1:] or ["interface", "tests", "programs"]))
