"""These tests run on the storages of tests/integration/store/sql."""

from tests.integration.store.sql.conftest import (  # noqa: F401 - fixtures
    _own_group,
    authority,
    database,
    make_storage,
    pgbouncer,
    postgres,
    site,
    start_separated,
    storage,
)
