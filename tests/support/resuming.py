"""A pytest plugin for ``.ci/run release``, which records results and leaves out the tests that have passed.

The script names the folder, which is new when any shared file has changed. Within it, a result counts for one step
and one content of the test's own file.
"""

import hashlib
import os
from functools import cache
from pathlib import Path

import pytest

RECORD = "CLUSTERKIT_TEST_RECORD"
"""The variable that has the folder and the step, as ``FOLDER/STEP``."""
PASSED = pytest.StashKey[list[str]]()


@cache
def _digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()[:16]


def _key(config: pytest.Config, test: str) -> str:
    return f"{_digest(config.rootpath / test.partition('::')[0])} {test}"


class Record:
    """Writes each result immediately, so that an interrupted run resumes too."""

    def __init__(self, config: pytest.Config, place: Path) -> None:
        self.config, self.folder, self.step = config, place.parent, place.name
        self.failed_before = set(self.read(f"{self.step}.failed"))
        self.failed: set[str] = set()
        self.succeeded: set[str] = set()
        config.stash[PASSED] = self.read(f"{self.step}.passed")

    def read(self, name: str) -> list[str]:
        file = self.folder / name
        return file.read_text(encoding="utf-8").splitlines() if file.exists() else []

    def append(self, name: str, line: str) -> None:
        with (self.folder / name).open("a", encoding="utf-8") as file:
            print(line, file=file)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["passed"] = self.config.stash[PASSED]  # a restarted worker must collect the same tests

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.append("failures", f"{self.step}: {report.nodeid}")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        key, title = _key(self.config, report.nodeid), f"{self.step}: {report.nodeid}"
        if report.failed:
            self.failed.add(key)
            self.append(f"{self.step}.failed", key)
            self.append("failures", title)
        elif report.when == "call" and report.passed:
            self.succeeded.add(key)
        elif report.when == "teardown" and key in self.succeeded and key not in self.failed:
            self.append(f"{self.step}.passed", key)
            if key in self.failed_before:
                self.append("repeated", title)


def pytest_configure(config: pytest.Config) -> None:
    if place := os.environ.pop(RECORD, None):  # workers, and tests that start pytest, must not record
        config.pluginmanager.register(Record(config, Path(place)))
    elif hasattr(config, "workerinput"):
        config.stash[PASSED] = config.workerinput.get("passed", [])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if passed := set(config.stash.get(PASSED, [])):
        remaining = [item for item in items if _key(config, item.nodeid) not in passed]
        items[:] = remaining or items[-1:]  # pytest fails without any test
