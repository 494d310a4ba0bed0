"""Whether this process runs tests, and whether they are a Django project's. Nothing here imports a runner."""

import os
import sys
import threading
from collections.abc import Iterator
from types import FrameType

_COMMAND = "django.core.management.execute"
_SPAWNED_WORKER = "django.test.runner._init_worker"
_PYTEST = ("_pytest.config._prepareconfig", "_pytest.main.wrap_session")
_UNITTEST = "unittest.main.__init__"  # not any suite: a server may run one as a check at its start


def runs_tests() -> bool | None:
    """Return whether pytest, unittest or Django is loading or running tests. Importing a runner does not count.

    The result is None if the stack does not tell: outside the main thread, in a greenlet, or while Python is exiting.
    """
    if threading.current_thread() is not threading.main_thread():
        return None  # the frames of another thread cannot be read safely while it runs
    functions = {function for function, _ in _main_stack()}
    if functions.intersection((*_PYTEST, _UNITTEST)) or runs_django_tests():
        return True
    return False if "__main__.<module>" in functions else None


def runs_django_tests() -> bool:
    """Return whether Django's test environment is set up, or ``manage.py test`` or pytest-django is on its way there.

    Both runners load the applications before that set-up, and an application may already use a cache. At that time,
    only the main thread's stack shows the runner.
    """
    if hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data"):
        return True
    for function, frame in _main_stack():
        if function == _COMMAND and frame.f_locals.get("subcommand") in ("test", "testserver"):
            return True
        if function == _SPAWNED_WORKER or (function in _PYTEST and "pytest_django" in sys.modules):
            return True
    return False


def django_test_worker() -> str:
    """Return this process's name as a worker of ``test --parallel`` or pytest-xdist; empty in any other process."""
    number = getattr(sys.modules.get("django.test.runner"), "_worker_id", 0)
    return f"worker-{number}" if number else os.environ.get("PYTEST_XDIST_WORKER", "")


def _main_stack() -> Iterator[tuple[str, FrameType]]:
    """Yield the frames of the main thread, innermost first, each with its ``module.function``."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        yield f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}", frame
        frame = frame.f_back
