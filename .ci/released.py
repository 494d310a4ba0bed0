"""Checks today's package against the previous release, which released.toml names.

    python .ci/released.py [names] [programs] [stored] [ring]

names     Each name, parameter, command and option that the release's manual shows still exists.
programs  The programs in that manual, and the release's examples, work with today's package.
stored    The stored samples of all formats open.
ring      Members of that release and of today's code work in one ring, through an upgrade and a rollback.

Without an argument, it runs all four. A name or a program may go on purpose, if released.toml lists it with its line of
the changelog.
"""

import json
import os
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from gone_names import find_gone
from moved_imports import follow_moves

ROOT = Path(__file__).parents[1]
PLAN = tomllib.loads((ROOT / ".ci/released.toml").read_text(encoding="utf-8"))
CHANGELOG = "docs/contributing/changelog.md"


def run_pytest(folder: Path, *arguments: str, **variables: str) -> int:
    """Run the selected tests of a tree on all cores, and return pytest's exit status."""
    cores = str(runpy.run_path(str(ROOT / "tests/support/cores.py"))["usable_cores"]())
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-n", cores, *arguments]
    return subprocess.run(command, cwd=folder, env=os.environ | variables, check=False).returncode  # noqa: S603


def unannounced(gone: dict[str, str]) -> list[str]:
    """Return a problem for each entry whose line is not among the changes since the release. Line breaks may differ."""
    changelog = (ROOT / CHANGELOG).read_text(encoding="utf-8")
    changes = " ".join(changelog.partition(f"\n## {PLAN['version']} ")[0].split())
    return [
        f"{name}: {CHANGELOG} does not have this line above the entry of {PLAN['version']}: {line!r}"
        for name, line in gone.items()
        if not line.strip() or " ".join(line.split()) not in changes
    ]


def check_names() -> list[str]:
    """Compare the package with documented.json, the list of what the release's manual shows."""
    documented = json.loads((ROOT / ".ci/documented.json").read_text(encoding="utf-8"))
    gone, listed = find_gone(documented), PLAN["gone"]["names"]
    problems = [f"gone: {name}" for name in gone if name not in listed]
    problems += [f"listed in released.toml, but not gone: {name}" for name in listed if name not in gone]
    return problems + unannounced(listed)


def unpack_with_todays_package(folder: Path) -> None:
    """Extract the release and replace its package, or exit if this clone does not have the release."""
    commit = PLAN["commit"]
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)  # noqa: S603, S607
    if archive.returncode:
        sys.exit(f"this check needs the commit {commit}: in a shallow clone, run git fetch --unshallow")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)  # noqa: S607

    shutil.rmtree(folder / "clusterkit")
    shutil.copytree(ROOT / "clusterkit", folder / "clusterkit")
    (folder / ".git").symlink_to(ROOT / ".git")  # the test of the installation commands clones the repository

    # Only the tests are adapted. The pages and the examples stay exactly as users have them.
    for file in (folder / "tests").rglob("*.py"):
        file.write_text(follow_moves(file.read_text(encoding="utf-8")), encoding="utf-8")
    for name in PLAN["todays_support"]:
        shutil.copy(ROOT / name, folder / name)


def check_programs() -> list[str]:
    """Run the release's tests of its manual. A program that is listed as gone must really fail."""
    listed = PLAN["gone"]["programs"]
    if problems := unannounced(listed):
        return problems

    with tempfile.TemporaryDirectory() as name:
        unpack_with_todays_package(release := Path(name).resolve())
        variables = {"PYTHONPATH": str(release)}
        if record := os.environ.get("CLUSTERKIT_TEST_RECORD"):  # these tests have the same names as today's
            variables["CLUSTERKIT_TEST_RECORD"] = f"{record}-{PLAN['commit']}"

        left_out = [f"--deselect={test}" for test in (*PLAN["not_programs"], *listed)]
        if run_pytest(release, "-m", "not long", *PLAN["programs"], *left_out, **variables):
            problems.append(f"a program in the manual of {PLAN['version']} has failed")

        variables["CLUSTERKIT_TEST_RECORD"] = ""  # the following failures are expected
        for test in listed:
            if run_pytest(release, "-m", "not long", "--tb=line", test, **variables) != 1:  # 1 means "tests failed"
                problems.append(f"listed in released.toml, but does not fail: {test}")
    return problems


def check_stored() -> list[str]:
    """Run the tests with the mark ``stored``."""
    if run_pytest(ROOT, "-m", "stored and not long"):
        return ["a test of a stored sample has failed"]
    return []


def check_ring() -> list[str]:
    """Run the tests of the mixed ring."""
    if run_pytest(ROOT, "-m", "not long", "--dist=load", "tests/integration/node/test_mixed_ring.py"):
        return [f"a test of the ring with {PLAN['version']} has failed"]
    return []


CHECKS = {"names": check_names, "programs": check_programs, "stored": check_stored, "ring": check_ring}


def main(names: list[str]) -> int:
    """Run the named checks, also after a failure, and return the exit status."""
    if not set(names) <= CHECKS.keys():
        print(__doc__, file=sys.stderr)
        return 2
    has_failed = False
    for name in names:
        problems = CHECKS[name]()
        print(*problems, f"{name}: {'failed' if problems else 'passed'}", sep="\n", flush=True)
        has_failed |= bool(problems)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(CHECKS)))
