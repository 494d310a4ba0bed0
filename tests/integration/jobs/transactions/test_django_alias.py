"""A Django project whose node uses the PostgreSQL of an alias, in production and in its tests."""

import asyncio
import json
import sys
from subprocess import PIPE, STDOUT

import pytest

from tests.integration.jobs.transactions.django_project import Project, django_settings
from tests.support.nodes import eventually
from tests.support.postgres import database_name

pytestmark = pytest.mark.slow

TABLES = "SELECT count(*) FROM pg_tables WHERE tablename = 'clusterkit_entry' AND schemaname = '{}'"
SETTINGS = """
import json, os
SECRET_KEY = "test"
INSTALLED_APPS = ["clusterkit.contrib.django", "clusterkit.contrib.django.outbox", "shop"]
DATABASES = json.loads(os.environ["SHOP_DATABASES"])
DATABASE_ROUTERS = ["shop.tenants.Router"]
CLUSTERKIT = {"group": "shop", "database": "django:default", **json.loads(os.environ.get("SHOP_NODE", "{}"))}
CACHES = {"default": {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "shop"}}
"""
FILES = {
    "settings.py": SETTINGS,
    "apps.py": """
import os
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        from django.core.cache import cache
        if os.environ.get("SHOP_WARMS_CACHE"):
            cache.set("early", 1)
""",
    "tenants.py": """
from django.db import connection

class Router:
    def allow_migrate(self, alias, app_label, **hints):
        return not getattr(connection, "tenant", "")
""",
    "tasks.py": """
from clusterkit import job

@job(enqueue_in_transaction=True)
def ship(name: str) -> str:
    with open("ran", "a") as file:
        print(name, file=file)
    return name
""",
    "tests.py": """
import os
from django.core.cache import cache
from django.db import transaction
from django.test import SimpleTestCase, TransactionTestCase
from clusterkit.contrib.django import get_node
from shop.tasks import ship

node = get_node()

class Plain(SimpleTestCase):
    def test_the_cache_belongs_to_this_process(self):
        self.assertIsNone(cache.get("live"))
        self.assertEqual(cache.get_or_set("pid", os.getpid()), os.getpid())

class WithModels(TransactionTestCase):
    def test_a_job_runs(self):
        self.assertEqual(cache.get_or_set("pid", os.getpid()), os.getpid())
        node.jobs.work(ship)
        with transaction.atomic():
            handle = node.jobs.enqueue(ship, "test")
        self.assertEqual(handle.result(timeout=60), "test")
""",
}
ORDER = """
from django.db import connection, transaction
from clusterkit.contrib.django import get_node
from shop.tasks import ship

with transaction.atomic():
    for tenant in ("acme", "copied"):
        connection.tenant = tenant
        connection.cursor().execute(f"SET search_path = {tenant}, public")
        get_node().jobs.enqueue(ship, tenant)
    transaction.get_connection().run_on_commit.clear()  # as if the process died after the commit
"""


@pytest.fixture
async def project(tmp_path, url):
    async with Project(tmp_path, "", default=django_settings(url)) as project:
        for name, text in FILES.items():
            (project.folder / "shop" / name).write_text(text)
        yield project


async def test_the_worker_the_cache_and_the_commands_use_the_database_of_the_alias(project, postgres, url):
    name, password = database_name(url), "p@ss/w?rd=+ %41&#'é"
    postgres.sql(f"CREATE ROLE odd LOGIN PASSWORD $${password}$$ IN ROLE app")
    postgres.sql("CREATE SCHEMA site AUTHORIZATION app", name)
    options = {"options": "-c search_path=site", "assume_role": "app", "isolation_level": 2, "sslmode": "disable"}
    entry = django_settings(url) | {"USER": "odd", "PASSWORD": password, "OPTIONS": options}
    project.environment |= {"SHOP_DATABASES": json.dumps({"default": entry}), "SHOP_WARMS_CACHE": "1"}
    code = "from clusterkit.contrib.django import get_node; get_node().jobs.submit('ship', ['one'], id='first')"
    await project.run("shell", "-c", code)
    assert "first" in await project.run("clusterkit", "jobs", "list")
    worker = await project.start("clusterkit_worker")
    await eventually(lambda: project.ran() == ["one"], timeout=120)
    assert password not in worker.output()
    owners = "SELECT DISTINCT schemaname, tableowner FROM pg_tables WHERE tablename LIKE 'clusterkit%'"
    assert postgres.sql(owners, name) == "site|app"


@pytest.mark.parametrize(
    "options", [["--parallel", "2"], [], ["shop.tests.Plain"]], ids=["parallel", "serial", "without models"]
)
async def test_tests_touch_neither_the_real_database_nor_its_members(project, postgres, url, options):
    project.environment |= {"SHOP_WARMS_CACHE": "1", "SHOP_NODE": json.dumps({"seeds": [f"127.0.0.1:{postgres.port}"]})}
    postgres.sql("ALTER ROLE app CREATEDB")
    (temporary := project.folder / "tmp").mkdir()
    project.environment["TMPDIR"] = str(temporary)
    output = await project.run("test", "--noinput", *options)
    assert ("\nOK" in output, "removed" in output, list(temporary.glob("clusterkit*"))) == (True, False, []), output
    assert postgres.sql(TABLES.format("public"), database_name(url)) == "0"
    assert postgres.sql("SELECT count(*) FROM pg_database WHERE datname LIKE 'test_%'") == "0"


async def test_a_script_that_starts_the_runner_does_not_meet_a_running_site(project):
    await project.run("shell", "-c", "from django.core.cache import cache; cache.set('live', 1)")
    worker = await project.start("clusterkit_worker")
    await eventually(lambda: "ship" in worker.output(), timeout=120)
    code = (
        "import django; django.setup(); from django.test.runner import DiscoverRunner;"
        " raise SystemExit(DiscoverRunner().run_tests(['shop.tests.Plain']))"
    )
    options = {"cwd": project.folder, "env": project.environment, "stdout": PIPE, "stderr": STDOUT}
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", code, **options)
    output, _ = await asyncio.wait_for(process.communicate(), 120)
    assert (process.returncode, b"Ran 1 test" in output) == (0, True), output


async def test_the_jobs_of_tenants_run_even_if_one_has_a_copy_of_the_outbox(project, postgres, url):
    await project.run("migrate", "clusterkit_outbox")
    copy = "CREATE TABLE copied.clusterkit_django_outbox (LIKE clusterkit_django_outbox)"
    postgres.sql(f"SET ROLE app; CREATE SCHEMA acme; CREATE SCHEMA copied; {copy}", database_name(url))
    await project.run("shell", "-c", ORDER)
    await project.start("clusterkit_worker")
    await eventually(lambda: project.ran() == ["acme", "copied"], timeout=120)
