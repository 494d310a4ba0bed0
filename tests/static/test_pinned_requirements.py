"""The lock file has one version of each tool for each Python that is supported, within the range in pyproject.toml."""

import runpy
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
LINES = (ROOT / "tests" / "requirements.txt").read_text().splitlines()
LOCKED = [Requirement(line) for line in LINES if not line.lstrip().startswith("#")]


def asked() -> list[Requirement]:
    """What pyproject.toml asks for: to build, to run, and to test."""
    table = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = table["project"]
    lines = [*table["build-system"]["requires"], *project["dependencies"]]
    for extra in ("cli", "web", "metrics", "portal", "uvloop", "django", "channels", "socketio", "limits", "dev"):
        lines += project["optional-dependencies"][extra]
    return [each for each in map(Requirement, lines) if each.name != project["name"]]


@pytest.mark.parametrize("system", ["linux", "darwin"])
@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13", "3.14", "3.15"])
def test_each_tool_has_one_version_within_its_range(python: str, system: str) -> None:
    here = {"python_version": python, "python_full_version": f"{python}.0", "sys_platform": system}
    locked = {
        each.name: [str(one.specifier) for one in LOCKED if one.name == each.name and applies(one, here)]
        for each in [*LOCKED, *asked()]
        if applies(each, here)
    }
    assert {name: versions for name, versions in locked.items() if len(versions) != 1} == {}
    for each in asked():
        assert each.specifier.contains(locked[each.name][0].removeprefix("==")), each


def applies(requirement: Requirement, environment: dict[str, str]) -> bool:
    return requirement.marker is None or requirement.marker.evaluate(environment)


def test_the_lock_file_names_no_registry() -> None:
    assert not [line for line in LINES if "://" in line or line.startswith("-")]


def test_the_lowest_step_has_tests_for_each_dependency() -> None:
    lowest = runpy.run_path(str(ROOT / ".ci/lowest.py"))
    assert {Requirement(line).name for line in lowest["dependencies"]()} == lowest["TESTS"].keys()
    for paths in lowest["TESTS"].values():
        assert paths
        assert [path for path in paths if not (ROOT / "tests" / path.partition("::")[0]).exists()] == []
