"""Disposable caches in each place."""

import pytest

from clusterkit.contrib.django import Cache
from tests.integration.contrib.conftest import database, group  # noqa: F401 - fixtures
from tests.support.nodes import QUICK
from tests.support.postgres import run_pgbouncer, run_postgres


@pytest.fixture(scope="package")
def postgres():
    with run_postgres() as server:
        yield server


@pytest.fixture(scope="package")
def pgbouncer(postgres):
    with run_pgbouncer(postgres) as port:
        yield port


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def url(request, database):  # noqa: F811
    if request.param in ("memory", "sqlite"):
        return database if request.param == "sqlite" else ""
    port = request.getfixturevalue("pgbouncer") if request.param == "pgbouncer" else None
    return request.getfixturevalue("postgres").new_database(port, "?sslmode=disable")


@pytest.fixture
def make_cache(url, group):  # noqa: F811
    """Returns a function that makes a cache of a member, or with ``role="client"`` of a client."""
    common = {"config": QUICK, "database": url, "disposable": True, "store": "pages", "role": "member"}
    return lambda **options: Cache(group, {"OPTIONS": common | options})
