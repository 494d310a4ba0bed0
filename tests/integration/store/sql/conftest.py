"""Fixtures that run a test on each kind of storage: memory, a state directory, SQLite and PostgreSQL."""

import pytest
import trustme

from clusterkit import Node
from tests.integration.store.sql.partitioned_members import Site
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK
from tests.support.postgres import run_pgbouncer, run_postgres

DATABASES = ("sqlite", pytest.param("postgresql", marks=pytest.mark.slow))
# Other ways to reach PostgreSQL. TLS only changes how a connection opens, which test_postgres.py covers in CI.
ROUTES = (pytest.param("pgbouncer", marks=pytest.mark.slow), pytest.param("tls", marks=pytest.mark.long))


@pytest.fixture(scope="session")
def authority(tmp_path_factory):
    made = trustme.CA()
    path = tmp_path_factory.mktemp("authority") / "ca.pem"
    made.cert_pem.write_to_path(path)
    return made, path


@pytest.fixture(scope="session")
def postgres(authority):
    with run_postgres(
        certificate=authority[0].issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes()
    ) as server:
        yield server


@pytest.fixture(scope="session")
def pgbouncer(postgres):
    with run_pgbouncer(postgres) as port:
        yield port


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.delenv("CLUSTERKIT_DATABASE", raising=False)


class Storage:
    """The storage of one test, and the nodes that were started on it."""

    def __init__(self, kind, folder, url):
        self.kind = kind
        self.url = url
        self.folder = folder
        self.nodes = []

    def settings(self, number):
        """Return the arguments of `Node` for one member."""
        return {"state_dir": str(self.folder / f"state-{number}")} if self.kind == "disk" else {"database": self.url}

    async def start(self, count=1, *, group="shop", config=QUICK):
        """Start members, one after the other."""
        for _ in range(count):
            self.nodes.append(await Node(group, config=config, **self.settings(len(self.nodes))).open())
        return self.nodes[-count:]

    async def stop(self):
        while self.nodes:
            await self.nodes.pop().aclose(leave=self.kind != "disk")


@pytest.fixture
async def make_storage(request, tmp_path):
    made = []

    def make(kind):
        folder, url = tmp_path / f"storage-{len(made)}", ""
        folder.mkdir()
        if kind == "sqlite":
            url = f"sqlite:///{folder}/shop.db"
        elif kind == "postgresql":
            url = request.getfixturevalue("postgres").new_database(options="?sslmode=disable")
        elif kind == "pgbouncer":
            url = request.getfixturevalue("postgres").new_database(request.getfixturevalue("pgbouncer"))
        elif kind == "tls":
            options = f"?sslmode=verify-full&sslrootcert={request.getfixturevalue('authority')[1]}"
            url = request.getfixturevalue("postgres").new_database(options=options)
        made.append(Storage(kind, folder, url))
        return made[-1]

    yield make
    for storage in made:
        await storage.stop()


@pytest.fixture(params=("memory", "disk", *DATABASES, *ROUTES))
def storage(request, make_storage):
    return make_storage(request.param)


@pytest.fixture(params=DATABASES)
def database(request, make_storage):
    return make_storage(request.param)


@pytest.fixture
def site(database):
    return Site(database)


@pytest.fixture(params=("strangers", "split"))
def start_separated(request, site):
    """Return a function that starts two members which cannot reach each other."""

    async def start(app, config=QUICK):
        if request.param == "strangers":
            return await site.stranger(app, config=config), await site.stranger(app, config=config)
        nodes = await site.form("ab", app, config)
        await site.split(["a"], ["b"])
        return nodes

    return start
