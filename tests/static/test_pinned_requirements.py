"""The lock file has one version of each tool for each Python that is supported, within the range in pyproject.toml."""

import runpy
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
LINES = (ROOT / "tests" / "requirements.txt").read_text().splitlines()
LOCKED = [Requirement(line) for line in LINES if not line.lstrip().startswith("#")]
PYTHONS = ["3.15"]
SYSTEMS = ["linux x86_64", "darwin arm64", "darwin x86_64"]
WITHOUT_WHEEL = {}
"""By Python and platform: what is left out because pip would have to compile it, with the packages that only it needs."""


def asked() -> list[Requirement]:
    """What pyproject.toml asks for: to build, to run, and to test."""
    table = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = table["project"]
    lines = [*table["build-system"]["requires"], *project["dependencies"]]
    for extra in ("cli", "web", "metrics", "portal", "uvloop", "django", "channels", "socketio", "limits", "dev"):
        lines += project["optional-dependencies"][extra]
    return [each for each in map(Requirement, lines) if each.name != project["name"]]


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("python", PYTHONS)
def test_each_tool_has_one_version_within_its_range(python: str, system: str) -> None:
    here = environment_of(python, system)
    locked = {
        each.name: [str(one.specifier) for one in LOCKED if one.name == each.name and applies(one, here)]
        for each in [*LOCKED, *asked()]
        if applies(each, here)
    }
    assert {name: versions for name, versions in locked.items() if len(versions) != 1} == {}
    for each in asked():
        if applies(each, here):
            assert each.specifier.contains(locked[each.name][0].removeprefix("==")), each


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("python", PYTHONS)
def test_a_tool_is_left_out_only_where_it_has_no_wheel(python: str, system: str) -> None:
    here, in_ci = environment_of(python, system), environment_of("3.15", "linux x86_64")
    expected = WITHOUT_WHEEL.get((python, here["sys_platform"]), set())
    assert names(LOCKED, in_ci) - names(LOCKED, here) == expected
    tools = {each.name for each in asked()}
    assert tools - names(asked(), here) == tools & expected


def environment_of(python: str, system: str) -> dict[str, str]:
    versions = {"python_version": python, "python_full_version": f"{python}.0"}
    return versions | dict(zip(("sys_platform", "platform_machine"), system.split(), strict=True))


def test_an_intel_mac_gets_a_release_of_cryptography_that_has_a_wheel() -> None:
    here = environment_of("3.15", "darwin x86_64")
    assert not all(
        each.specifier.contains("49") for each in asked() if each.name == "cryptography" and applies(each, here)
    )


def names(requirements: list[Requirement], environment: dict[str, str]) -> set[str]:
    return {each.name for each in requirements if applies(each, environment)}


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
