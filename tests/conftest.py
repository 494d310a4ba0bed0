"""Shared pytest setup: a clean environment, faster collection, and the `start_node` fixture."""

import gc
import os
import signal
import sys
import time
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from importlib import import_module
from pathlib import Path

# Tests start hundreds of Python processes: without bytecode each of them compiles the package again.
# This comes before the other imports, so that the workers find those compiled too.
# ruff: noqa: E402
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

import pytest
from hypothesis import HealthCheck, settings

from clusterkit import Config, Node, hooks
from clusterkit.core.disk.local_dir import local_dir
from tests.support.cores import usable_cores
from tests.support.nodes import COOKIE, QUICK, eventually
from tests.support.plants import plants  # noqa: F401 - a fixture

__all__ = ["COOKIE", "QUICK", "NodeFactory", "eventually"]

pytest_plugins = [f"tests.support.{name}" for name in ("selection", "pausing", "law_seeds", "resuming")]

os.environ["XDG_CONFIG_HOME"] = "/nonexistent"  # ignore the developer's saved CLI contexts
for _variable in [name for name in os.environ if name.startswith("CLUSTERKIT_")]:  # nodes would read these settings
    if not _variable.startswith("CLUSTERKIT_TEST_"):
        del os.environ[_variable]
local_dir()  # sets CLUSTERKIT_LOCAL_DIR again, which processes of the previous release need to find the tests' folder

# Background jobs of a shell script ignore SIGINT, and their children inherit that. Tests need to send it to programs.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # by nohup; programs do not inherit a handler
    signal.signal(signal.SIGHUP, lambda *_: None)

# The same examples in each run, however slow the machine is: no result depends on time or chance.
settings.register_profile("suite", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("fresh", settings.get_profile("suite"), derandomize=False, database=None)  # .ci/run laws
settings.load_profile("suite")

ROOT = Path(__file__).parents[1]
COMPILED = 120.0  # seconds that a worker waits for the test files that others compile
SLOWEST = ("static", "unit/testing", "integration", "simulation")
NodeFactory = Callable[..., Awaitable[Node]]


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Take one worker for each usable core for ``-n auto``. With more, the processes of the tests starve each other."""
    return usable_cores()


def pytest_sessionstart() -> None:
    """Forget the repository that a git hook has named, because some tests create their own."""
    for variable in ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"):
        os.environ.pop(variable, None)


def pytest_configure(config: pytest.Config) -> None:
    """Give each worker a session of its own, unless the tests were started with a lowered priority.

    Linux shares the processor equally between sessions, and most child processes have their own. In one session, all
    workers together would get as much as one child, and their nodes and proxies would stall for seconds.
    """
    if hasattr(config, "workerinput") and os.nice(0) <= 0:
        with suppress(PermissionError):  # it leads a process group already
            os.setsid()


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Let each worker import a share of the test files first, and then those that the others have compiled.

    Pytest takes half a minute to compile all of them, unless it finds the result of an earlier run.
    """
    if not hasattr(session.config, "workerinput"):
        return
    gc.disable()  # collected tests stay alive, so garbage collection would only waste time
    count, me = session.config.workerinput["workercount"], session.config.workerinput["workerid"]
    folders = [Path(argument) for argument in session.config.args if Path(argument).is_dir()]
    files = sorted(file.resolve() for folder in folders for file in folder.rglob("test_*.py"))
    ignores = partial(session.config.hook.pytest_ignore_collect, config=session.config)
    files = [file for file in files if not ignores(collection_path=file)]
    for file in files[int(me.removeprefix("gw")) % count :: count]:
        with warnings.catch_warnings(action="error"), suppress(Exception, pytest.skip.Exception):  # found again below
            import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))
    shared = Path(session.config.getoption("basetemp")).parent
    (shared / f"{me}.compiled").touch()
    deadline = time.monotonic() + COMPILED
    while len(list(shared.glob("*.compiled"))) < count and time.monotonic() < deadline:
        time.sleep(0.05)


def pytest_collection_finish() -> None:
    """Let the garbage collector work again, but not on the collected tests.

    Scanning them blocks the event loop for seconds on a busy machine, and other nodes would declare this one down.
    """
    gc.freeze()
    gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Do the same after each file, because its imports stay alive too, and a job that forks undoes the freezing."""
    if nextitem is not None and nextitem.path != item.path:
        gc.collect()
        gc.freeze()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Let workers begin with the longest files, so that none of them works alone in the end."""

    def rank(item: pytest.Item) -> int:
        path = item.path.relative_to(Path(__file__).parent)
        return next((number for number, folder in enumerate(SLOWEST) if path.is_relative_to(folder)), len(SLOWEST))

    if hasattr(config, "workerinput"):
        items.sort(key=rank)


@pytest.fixture
async def start_node() -> AsyncIterator[NodeFactory]:
    """Start nodes that are closed when the test ends: ``await start_node("a", ring="r", seeds=[b])``."""
    async with AsyncExitStack() as stack:

        async def start(
            name: str,
            ring: str | None = "test",
            seeds: tuple[Node, ...] = (),
            config: Config = QUICK,
            cookie: str = COOKIE,
        ) -> Node:
            node = await stack.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie=cookie, config=config))
            if ring is not None:
                await node.ring.join(ring, seeds=[seed.id.address for seed in seeds])
            return node

        yield start


@pytest.fixture(autouse=True)
def _restored_hooks():
    """Hooks belong to the process, so those that a test registers must not reach the next one."""
    before = [(table, dict(table)) for table in (hooks.SENDING, hooks.RUNNING)]
    yield
    for table, registered in before:
        table.clear()
        table.update(registered)
