"""The files of the page for Flask and FastAPI run as it says, and no recipe lets Alembic drop our tables."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import contextmanager

import pytest
from alembic.autogenerate import produce_migrations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import MetaData, create_engine, text

import clusterkit.sync
from tests.support import forked
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import database_name, run_postgres

pytestmark = pytest.mark.slow

BLOCKS = list(blocks_of(ROOT / "docs/start/flask.md"))
FILES = {block.text.split()[1]: block.text for block in BLOCKS if block.kind == "python"}
WORKER = next(shlex.split(block.text) for block in BLOCKS if block.kind == "sh")

FLASK_SITE = """
import subprocess, sys
from blog.app import create_app
from blog.models import db

app = create_app()
with app.app_context():
    db.create_all()
job_id = app.test_client().post("/posts", data={"title": "Pears"}).text
subprocess.run([sys.executable, "-m", *sys.argv[1:], "--burst"], check=True, timeout=100)
assert app.extensions["clusterkit"].jobs.handle(job_id).result(30) == "blog: Pears"
"""
FASTAPI_SITE = """
import sqlite3, subprocess, sys
from fastapi.testclient import TestClient
import clusterkit.sync
from api.app import create_app

sqlite3.connect("api.db").execute("CREATE TABLE users (name text)")
with TestClient(create_app()) as client, subprocess.Popen([sys.executable, "-m", "api.worker"]) as worker:
    try:
        job_id = client.post("/users?name=Ada").json()
        assert clusterkit.sync.Node("api").jobs.handle(job_id).result(100) == 1
    finally:
        worker.terminate()
assert worker.returncode == 0
"""


@pytest.fixture
def python(tmp_path):
    """Write the page's files, and return a function that runs Python among them."""
    for name, source in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).with_name("__init__.py").touch()
        (tmp_path / name).write_text(source)

    def run(*arguments, **variables):
        inherited = {name: value for name, value in os.environ.items() if not re.match("CLUSTERKIT_|DATABASE_", name)}
        variables |= {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local"), "PYTHONPATH": str(ROOT)}
        done = forked.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=inherited | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=150,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    return run


@pytest.mark.parametrize("process", [False, True, "spawn"])
def test_a_flask_job_has_its_context_and_its_row(python, tmp_path, process):
    tasks = FILES["blog/tasks.py"].replace("retries=0", f"retries=0, process={process!r}")
    (tmp_path / "blog/tasks.py").write_text(tasks)
    python("-c", FLASK_SITE, *WORKER)


def test_a_fastapi_job_has_the_resources_of_its_worker(python):
    python("-c", FASTAPI_SITE, DATABASE_URL="sqlite+aiosqlite:///api.db", CLUSTERKIT_DATABASE="sqlite:///jobs.db")


def test_the_tests_of_the_page_pass_with_other_settings_for_each_factory(python, tmp_path):
    tests = FILES["blog/test_app.py"].replace("= create_app(", '= create_app(JOBS_DATABASE=f"sqlite:///{tmp_path}/j", ')
    (tmp_path / "blog/test_settings.py").write_text(tests)
    # Without a folder of its own, this pytest would delete those of earlier runs, which can take minutes.
    assert "5 passed" in python("-m", "pytest", "--basetemp=tmp", "blog", "api", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert not (tmp_path / "jobs.db").exists()


@pytest.fixture(scope="module")
def postgres():
    with run_postgres() as server:
        yield server


@contextmanager
def site(url, options):
    """Create every table that a node can have, and one of the application. Yield a connection of SQLAlchemy."""
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE obsolete (id integer)"))
    with clusterkit.sync.Node("blog", database=url + options) as node, engine.begin() as connection:
        node.jobs.enqueue("export", 1)
        node.jobs.submit("export", [2], connection=connection)
    with engine.connect() as connection:
        yield connection
    engine.dispose()


def changes(connection, *, has_filter, **options):
    """Return the tables that a generated migration would touch."""
    if has_filter:
        context = type("Context", (), {"configure": staticmethod(options.update)})
        exec(FILES["migrations/env.py"], {"context": context, "connection": connection, "target_metadata": None})
    script = produce_migrations(MigrationContext.configure(connection, opts=options), MetaData())
    return {operation.table_name for operation in script.upgrade_ops.ops}


@pytest.mark.parametrize("schema", ["", "public"])
def test_a_generated_migration_leaves_our_tables_alone(postgres, python, tmp_path, monkeypatch, schema):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    url = postgres.new_database()
    with site(url, schema and f"?schema={schema}") as connection:
        postgres.sql(python("-m", "clusterkit", "store", "ddl"), database_name(url))
        assert len(changes(connection, has_filter=False, include_schemas=True)) >= 12
        assert (changes(connection, has_filter=False) == {"obsolete"}) == (not schema)
        for include_schemas in (False, True):
            assert changes(connection, has_filter=True, include_schemas=include_schemas) == {"obsolete"}
