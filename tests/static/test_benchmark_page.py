"""The benchmark pages agree with their charts, the README, the list of benchmarks and the extra ``bench``."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from benchmarks import headlines, report, servers
from benchmarks.__main__ import BENCHMARKS

PROJECT = tomllib.loads((report.ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
DISTRIBUTIONS = {
    "grpc": "grpcio",
    "nats": "nats-py",
    "opentelemetry": "opentelemetry-sdk",
    "redis-py": "redis",
    "socketio": "python-socketio",
}
"""The distributions that have another name in an import or above a table."""
COMES_WITH = {"asgiref": "django"}
OWN_PACKAGES = {"benchmarks", "clusterkit", "tests"}
NOT_FROM_PIP = {"Python", "SQLite", "PostgreSQL", *(program.title for program in servers.PROGRAMS.values())}
ONLY_IN_TESTS = {("tests/support/postgres.py", "pytest")}  # imported to skip a test


def read_pages() -> str:
    return report.PAGE.read_text(encoding="utf-8")


def distribution_of(name: str) -> str:
    return canonicalize_name(DISTRIBUTIONS.get(name, name))


def requirements_of(extra: str) -> Iterator[Requirement]:
    """Yield what an extra installs. An extra of a rival, as in ``redis[hiredis]``, counts as that distribution."""
    for requirement in map(Requirement, PROJECT["optional-dependencies"][extra]):
        if requirement.name == PROJECT["name"]:
            for included in requirement.extras:
                yield from requirements_of(included)
        else:
            yield requirement
            yield from map(Requirement, requirement.extras)


def installed_by_the_extra() -> dict[str, Requirement]:
    requirements = [*map(Requirement, PROJECT["dependencies"]), *requirements_of("bench")]
    return {
        canonicalize_name(requirement.name): requirement for requirement in requirements if is_for_linux(requirement)
    }


def is_for_linux(requirement: Requirement) -> bool:
    return requirement.marker is None or requirement.marker.evaluate(
        {"sys_platform": "linux", "python_version": "3.15"}
    )


def names_used_by(path: Path) -> Iterator[str]:
    """Yield the modules that a file imports, at once or later, and the rivals that it requires."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Call):
            function = ast.unparse(node.func).rpartition(".")[2]
            if function in {"import_module", "library", "require", "installed"}:
                yield from (argument.value for argument in node.args if isinstance(argument, ast.Constant))


def needed_by_the_benchmarks() -> dict[str, str]:
    """Return each distribution that the benchmarks or their helpers in ``tests`` use, with a file that uses it."""
    needed = {}
    paths = sorted(report.ROOT.glob("benchmarks/**/*.py"))
    for path in paths:  # grows by the helpers that are found
        file = path.relative_to(report.ROOT).as_posix()
        for name in names_used_by(path):
            package = name.partition(".")[0]
            helper = report.ROOT / f"{name.replace('.', '/')}.py"
            if package == "tests" and helper.exists() and helper not in paths:
                paths.append(helper)
            if package in OWN_PACKAGES or package in sys.stdlib_module_names or package in servers.PROGRAMS:
                continue
            if (file, package) not in ONLY_IN_TESTS:
                needed[distribution_of(COMES_WITH.get(package, package))] = file
    return needed


def test_the_charts_and_the_readme_show_the_ratios_of_the_page():
    stale = [path.name for path, text in headlines.derived_files().items() if path.read_text(encoding="utf-8") != text]
    assert not stale, "run: python -m benchmarks --redraw"


def test_every_table_belongs_to_one_benchmark():
    assert sorted(name for name, _ in report.SECTION.findall(read_pages())) == sorted(BENCHMARKS)


def test_the_extra_installs_what_the_benchmarks_use():
    needed, installed = needed_by_the_benchmarks(), installed_by_the_extra()
    assert {"pydantic", "nats-py", "gunicorn", "websockets"} <= needed.keys(), "the search misses a kind of use"
    assert {name: file for name, file in needed.items() if name not in installed} == {}


def test_the_extra_allows_the_versions_above_the_tables():
    installed = installed_by_the_extra()
    lines = re.findall(r"^`python -m benchmarks[^`]*`; (.*):$", read_pages(), re.MULTILINE)
    assert len(lines) == len(BENCHMARKS)
    excluded = set()
    for name, version in re.findall(r"(?:^|, )([\w/-]+) (\d[\w.]*)", "\n".join(lines), re.MULTILINE):
        requirement = installed.get(distribution_of(name))
        if name not in NOT_FROM_PIP and (requirement is None or version not in requirement.specifier):
            excluded.add(f"{name} {version}")
    assert excluded == set()


def test_the_extra_installs_a_celery_that_runs_beside_arq():
    """arq needs redis-py 5, which kombu 5.7 refuses only when it connects. So pip does not see the conflict."""
    assert "5.7.0" not in installed_by_the_extra()["kombu"].specifier


def test_each_requirement_of_the_extra_has_both_bounds():
    for requirement in map(Requirement, PROJECT["optional-dependencies"]["bench"]):
        if requirement.name != PROJECT["name"]:
            assert {bound.operator for bound in requirement.specifier} >= {">=", "<"}, requirement
