"""A pytest plugin that divides the suite into the parts of CI, so that each test runs once.

It keeps tests from dropping out unnoticed, by a skip or by a misplaced mark, and applies the mark ``half_long``.
A file cannot be collected if one of its test functions is in no step of CI.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Generator
from itertools import product
from pathlib import Path

import pytest

FORBID_SKIPS = "CLUSTERKIT_TEST_FORBID_SKIPS"
"""With this variable set to 1, as in ``.ci/run``, a skip is a failure unless it is listed below."""

ALLOWED_SKIPS = {
    "needs? root": "CI cannot give itself root. Run it as root to include these tests.",
    "this machine has no IPv6": "It depends on the kernel's configuration, and cannot be installed.",
}
"""Patterns for the message of a skip, each with the reason why CI accepts it."""


PARTS = ("quick", "rest", "essential", "computing", "real_time", "released", "weekly")
INTEGRATION = "tests/integration/"
SAMPLED = ("tests/simulation/", INTEGRATION)
CORE = ("tests/simulation/actors/", "tests/simulation/gossip/", "tests/simulation/kernel/")
COSTLY = (  # simulations of the core that would make the README's command too long
    "tests/simulation/actors/test_deploy_features.py",
    "tests/simulation/actors/test_deploy_law.py",
    "tests/simulation/actors/test_false_call_cycles.py",
    "tests/simulation/actors/test_overdue_stops.py",
    "tests/simulation/actors/test_streams.py",
    "tests/simulation/actors/test_uncertain_call_cycles.py",
    "tests/simulation/gossip/test_child_topics.py",
    "tests/simulation/gossip/test_children.py",
    "tests/simulation/gossip/test_formation.py",
    "tests/simulation/gossip/test_growth.py",
    "tests/simulation/gossip/test_hand_over.py",
    "tests/simulation/gossip/test_large_rings.py",
    "tests/simulation/gossip/test_restart_without_seeds.py",
    "tests/simulation/gossip/test_setups.py",
    "tests/simulation/gossip/test_weights.py",
    "tests/simulation/gossip/test_who_counts.py",
    "tests/simulation/kernel/test_bursts.py",
    "tests/simulation/kernel/test_executed_law.py",
    "tests/simulation/kernel/test_far_too_large.py",
    "tests/simulation/kernel/test_full_links.py",
    "tests/simulation/kernel/test_full_mailboxes.py",
    "tests/simulation/kernel/test_many_replies.py",
    "tests/simulation/kernel/test_many_senders.py",
    "tests/simulation/kernel/test_repeated_parts.py",
    "tests/simulation/kernel/test_wide_values.py",
)
WITHOUT_REAL_TIME = ("tests/static/", "tests/property/", "tests/simulation/")


def part_of(path: str, marks: Collection[str]) -> str | None:
    """Return the part in which a case of a test runs, or None if it is in no part."""
    if "long" in marks:
        return "weekly" if "weekly" in marks else None
    if "slow" not in marks:
        is_core = path.startswith(CORE) and not path.startswith(COSTLY)
        return "quick" if "quick" in marks or is_core or not path.startswith(SAMPLED) else "rest"
    if "essential" in marks:
        return "essential"
    if path.startswith("tests/integration/releases/"):
        return "released"
    return "computing" if path.startswith(WITHOUT_REAL_TIME) else "real_time"


def _part_of_item(item: pytest.Item) -> str | None:
    return part_of(item.nodeid, [mark.name for mark in item.iter_markers()])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=PARTS, help="run one part of the suite, in place of a selection with -m")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--part"):
        config.option.markexpr = ""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not even import a file that has no test of the part."""
    if not (part := config.getoption("--part")) or not collection_path.match("test_*.py"):
        return None
    text, path = collection_path.read_text(encoding="utf-8"), collection_path.relative_to(config.rootpath).as_posix()
    return part not in _possible_parts(path, text) or None


def _possible_parts(path: str, text: str) -> set[str | None]:
    """Return the parts that a file may have tests of. Any test may be slow or long, through its fixture's parameter."""
    named = [("", mark) for mark in ("quick", "essential", "weekly") if f"mark.{mark}" in text]
    if path.startswith(INTEGRATION):
        named.append(("", "weekly"))  # see `pytest_pycollect_makeitem`
    return {part_of(path, marks) for marks in product(("", "slow", "long"), *named)}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the part. Refuse one that its own part would not find, because it has an imported mark."""
    if not (wanted := config.getoption("--part")):
        return
    parts = {item: _part_of_item(item) for item in items}
    for (path, part), item in {(item.path, part): item for item, part in parts.items()}.items():
        if part not in _possible_parts(item.nodeid, path.read_text(encoding="utf-8")):
            raise pytest.UsageError(f"{item.nodeid}: write its mark quick, essential or weekly in the file itself")
    config.hook.pytest_deselected(items=[item for item in items if parts[item] != wanted])
    items[:] = [item for item in items if parts[item] == wanted]


def _forbid_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if not report.skipped or os.environ.get(FORBID_SKIPS) != "1":
        return
    message = vars(report).pop("wasxfail") if hasattr(report, "wasxfail") else report.longrepr[2]
    if not any(re.search(pattern, message) for pattern in ALLOWED_SKIPS):
        report.outcome = "failed"
        report.longrepr = f"{message}\nCI accepts only the skips in tests/support/selection.py ({FORBID_SKIPS}=1)."


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a test that is skipped by a mark, a fixture or its own code."""
    report = yield
    _forbid_skip(report)
    return report


def _functions_in_no_step(collected: list[pytest.Item | pytest.Collector]) -> list[str]:
    """Return the test functions that CI never runs, except those that only repeat a function which it does run."""
    functions: defaultdict[str, list[pytest.Function]] = defaultdict(list)
    for case in collected:
        if isinstance(case, pytest.Function):
            functions[case.originalname].append(case)

    in_a_step = {
        name
        for name, cases in functions.items()
        if any(_part_of_item(case) or case.get_closest_marker("law") for case in cases)
    }
    missing = []
    for name, cases in functions.items():
        if name in in_a_step:
            continue
        repeats = cases[0].get_closest_marker("repeats")
        if repeats is None or in_a_step.isdisjoint(repeats.args):
            missing.append(name)
    return missing


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Fail a module that is skipped while it is imported, or that has a test function which is in no step of CI."""
    report = yield
    _forbid_skip(report)
    if missing := _functions_in_no_step(report.result):
        report.outcome = "failed"
        report.longrepr = (
            f"no step of CI runs {', '.join(missing)}, because all cases are long. Add @pytest.mark.weekly. If the "
            'test only adds seeds or members to one that CI runs in this file, add @pytest.mark.repeats("test_name").'
        )
    return report


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Generator[None, object, object]:
    """Apply ``half_long``, and refuse a ``long`` mark on some parameters of a test that is ``long`` as a whole.

    In such a test, the other parameters would not run either. An integration test with only ``long`` cases becomes
    ``weekly``.
    """
    made = yield
    items = made if isinstance(made, list) else []
    counts = {len(list(item.iter_markers("long"))) for item in items}
    if len(counts) > 1 and 0 not in counts:
        pytest.fail(f"{name} is marked long as a whole, and again in some of its parameters", pytrace=False)
    _halve([item for item in items if item.get_closest_marker("half_long") and not item.get_closest_marker("long")])
    if all(item.nodeid.startswith(INTEGRATION) and item.get_closest_marker("long") for item in items):
        for item in items:
            item.add_marker(pytest.mark.weekly)
    return made


def _halve(cases: list[pytest.Function]) -> None:
    """Mark cases as ``long`` like the black squares of a chessboard, with one dimension for each ``parametrize``.

    With two or more dimensions, every value of each still runs in CI. With one, every second value does.
    """
    rows = [case.callspec._idlist for case in cases]
    dimensions = [list(dict.fromkeys(column)) for column in zip(*rows, strict=True)]
    for case, row in zip(cases, rows, strict=True):
        if sum(values.index(value) for values, value in zip(dimensions, row, strict=True)) % 2:
            case.add_marker(pytest.mark.long)
