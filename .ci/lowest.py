"""For ``.ci/run lowest``: print the requirements or the tests of that step, or import every module."""

import importlib
import pkgutil
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
FOR_DEVELOPERS = {"dev", "docs", "bench"}
NEEDS_A_FRAMEWORK = (  # which the user brings
    "clusterkit.contrib.",
    "clusterkit.testing.plugin",
    "clusterkit.testing.suite_fixtures",
)

_FRAMEWORKS = "test_applications_of_all_frameworks_share_a_topic_and_stop_with_browsers_connected"
_OF_DJANGO = "test_tests_touch_neither_the_real_database_nor_its_members"
_OF_SOCKETIO = "test_socketio_events_reach_clients_on_different_workers[command1]"  # 0 needs a later uvicorn
TESTS = {
    "msgpack": ["unit/wire", "unit/values"],
    "sortedcontainers": ["unit/store/test_table.py"],
    "click": ["unit/cli"],
    "rich": ["unit/cli"],
    "prompt-toolkit": ["unit/cli"],
    "starlette": ["unit/web", "integration/cache/test_cache_web.py", "integration/dashboard/test_dashboard_access.py"],
    "uvicorn": ["integration/web/test_http_server.py"],
    "prometheus-client": ["integration/metrics/test_metrics.py"],
    "protobuf": ["unit/portal/test_messages.py", "integration/portal/test_portal.py"],
    "psutil": ["unit/portal/scheduler/test_processes.py"],
    "cronsim": ["unit/jobs/model/test_cron.py"],
    "cryptography": ["unit/wire", "integration/transport/security/test_encryption.py"],
    "httpx": ["integration/locks/test_locks_etcd.py"],
    "httpcore": ["integration/locks/test_locks_etcd_load.py"],
    "asyncpg": [
        "integration/store/sql/test_postgres.py",
        "integration/store/sql/test_postgres_environment.py",
        "integration/store/sql/test_postgres_names.py",
    ],
    "uvloop": [
        "unit/node/test_watchdog.py::test_uvloop_is_watched_too",
        f"integration/web/test_web.py::{_FRAMEWORKS}",
    ],
    "django": [
        "integration/contrib/test_cache.py",
        f"integration/jobs/transactions/test_django_alias.py::{_OF_DJANGO}",
    ],
    "channels": ["integration/contrib/test_channels.py"],
    "python-socketio": [f"integration/contrib/test_servers.py::{_OF_SOCKETIO}"],
    "limits": ["integration/contrib/test_limits.py"],
    "opentelemetry-api": ["integration/hooks/test_opentelemetry.py"],
}
"""For each dependency, the tests of the code that uses it."""
TOOLS = (
    *("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "hypothesis", "trustme", "freezegun"),
    *("websockets", "psycopg", "psycopg-binary", "pydantic", "numpy", "pyyaml", "gunicorn", "litestar", "hatchling"),
)
"""What those tests need besides, in the versions of tests/requirements.txt."""
OLDER_TOOLS = (  # the pinned ones need a later starlette or OpenTelemetry
    "fastapi==0.109.0",
    "opentelemetry-sdk==1.28.0",
    "opentelemetry-instrumentation-fastapi==0.49b0",
)


def dependencies() -> list[str]:
    """Return the requirements of the package and of its extras for users."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [lines for name, lines in project["optional-dependencies"].items() if name not in FOR_DEVELOPERS]
    every = (line for lines in (project["dependencies"], *extras) for line in lines)
    return [line for line in every if not line.startswith("clusterkit[")]


def print_requirements() -> None:
    """Print each dependency, pinned to its lower bound, and the tools of the tests."""
    for line in dependencies():
        if ">=" not in line.partition(";")[0]:
            sys.exit(f"{line} has no lower bound")
        print(line.replace(">=", "==", 1))
    pinned = (ROOT / "tests" / "requirements.txt").read_text().splitlines()
    print(*(line for line in pinned if line.partition("==")[0] in TOOLS), *OLDER_TOOLS, sep="\n")


def print_tests() -> None:
    """Print the arguments of pytest that select `TESTS`."""
    print(*dict.fromkeys(f"tests/{path}" for paths in TESTS.values() for path in paths), sep="\n")


def import_modules() -> None:
    """Import every module of the installed package. The demo alone uses few of the extras."""
    for module in pkgutil.walk_packages(importlib.import_module("clusterkit").__path__, "clusterkit."):
        if not module.name.startswith(NEEDS_A_FRAMEWORK):
            importlib.import_module(module.name)


if __name__ == "__main__":
    {"requirements": print_requirements, "tests": print_tests, "import": import_modules}[sys.argv[1]]()
