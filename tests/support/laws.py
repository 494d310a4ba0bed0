"""Runs fresh seeds of every law for some minutes, and prints the command that replays each failure.

A law is a test with the mark ``law``, or one of hypothesis in a file ``tests/property/*/test_*law*.py``.
"""

import argparse
import re
import secrets
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.cores import usable_cores

PYTEST = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
GROWTH = 5  # A batch has at most this many times the seeds so far, because a few seeds say little about the cost.
FAILURE = re.compile(r"^(?:FAILED|ERROR) (\S+?\.py(?:::[\w:]+(?:\[.*?\])?)?)(?: - |$)", re.MULTILINE)


@dataclass
class Law:
    """Files whose tests run together, and what they have found."""

    name: str
    files: list[str]
    uses_hypothesis: bool = False
    seeds: int = 0
    replays: list[str] = field(default_factory=list)

    def run_for(self, seconds: float, first: int) -> None:
        """Run one seed, and as many more as fit into the time."""
        start, count = time.monotonic(), 1
        while count > 0 and self.run_batch(first + self.seeds, count):
            spent = time.monotonic() - start
            fitting = int((seconds - spent) * self.seeds / spent)
            count = min(fitting, 1 if self.uses_hypothesis else GROWTH * self.seeds)
        print(f"{self.name}: {self.seeds} seeds, {len(self.replays)} failures", flush=True)

    def run_batch(self, first: int, count: int) -> bool:
        """Run consecutive seeds. Return whether pytest was able to, even if some have failed."""
        if self.uses_hypothesis:
            options = ["-m", "hypothesis and not long", "--hypothesis-profile=fresh", f"--hypothesis-seed={first}"]
        else:
            options = ["-m", "law", f"--seed={first}", f"--seeds={count}"]
        command = [*PYTEST, *options]
        brief = ["--color=no", "--show-capture=no"]  # a replay shows the logs
        result = subprocess.run([*command, *brief, *self.files], capture_output=True, text=True, check=False)
        self.seeds += count
        if result.returncode:
            print(result.stdout + result.stderr, flush=True)
            failed = [[test] for test in dict.fromkeys(FAILURE.findall(result.stdout))]
            if self.uses_hypothesis or not failed:  # hypothesis also draws the constants of all imported modules
                failed = [self.files]
            self.replays += [shlex.join([*command, *tests]) for tests in failed]
        return result.returncode in (0, 1)


def find_laws(places: list[Path]) -> list[Law]:
    """Return the laws in these files and folders."""
    files = sorted({file for place in places for file in (place.rglob("test_*.py") if place.is_dir() else [place])})
    sources = {file: file.read_text(encoding="utf-8") for file in files}
    marked = [str(file) for file in files if "\n@pytest.mark.law\n" in sources[file]]
    named = [file for file in files if "property" in file.parts and "law" in file.name]
    properties = [str(file) for file in named if "hypothesis" in sources[file]]
    laws = [Law("tests/property", properties, uses_hypothesis=True)] if properties else []
    return laws + [Law(file, [file]) for file in marked]


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/run laws", description=__doc__)
    parser.add_argument("minutes", type=float, nargs="?", default=20, help="the time for all laws (default: 20)")
    parser.add_argument("paths", type=Path, nargs="*", default=[Path("tests")], help="only the laws in these")
    options = parser.parse_args()
    if not 0 <= options.minutes < float("inf"):
        parser.error(f"cannot run for {options.minutes} minutes")
    if missing := [str(path) for path in options.paths if not (path.exists() and find_laws([path]))]:
        parser.error(f"there is no law in {', '.join(missing)}")
    laws = find_laws(options.paths)
    first = 10**6 + secrets.randbelow(10**9)  # above the fixed seeds of the suite
    workers = min(usable_cores(), len(laws))
    rounds = (len(laws) + workers - 1) // workers
    print(f"== {len(laws)} laws, from the seed {first}", flush=True)
    with ThreadPoolExecutor(workers) as pool:
        list(pool.map(lambda law: law.run_for(60 * options.minutes / rounds, first), laws))
    if replays := [replay for law in laws for replay in law.replays]:
        print("== failed; these commands replay the failures:", *replays, sep="\n")
        return 1
    print(f"== passed with {sum(law.seeds for law in laws)} seeds")
    return 0


if __name__ == "__main__":
    sys.exit(main())
