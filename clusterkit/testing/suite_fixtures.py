"""The fixtures that `clusterkit.testing.plugin` loads for the ini option ``clusterkit_jobs``."""

# ruff: noqa: SLF001 - hidden from programs

from collections.abc import Iterator

import pytest

from clusterkit.testing.isolated_jobs import IsolatedJobs


@pytest.fixture(scope="session", autouse=True)
def suite_jobs(pytestconfig: pytest.Config) -> Iterator[IsolatedJobs]:
    """One queue for all tests, so that it also gets the jobs of fixtures with a wider scope."""
    options = {name: pytestconfig.getini(f"clusterkit_jobs_{name}") for name in ("propagate", "delayed")}
    with IsolatedJobs._for_suite(eager=pytestconfig.getini("clusterkit_jobs") == "eager", **options) as queue:
        yield queue


@pytest.fixture(autouse=True)
def _without_earlier_jobs(suite_jobs: IsolatedJobs) -> None:
    suite_jobs._clear_for_next_test()
