"""Whether this process runs the tests of a Django project. Nothing here imports Django or pytest."""

import os
import sys
import threading
from traceback import walk_stack

_COMMAND = "django.core.management.execute"
_SPAWNED_WORKER = "django.test.runner._init_worker"
_PYTEST = ("_pytest.config._prepareconfig", "_pytest.main.wrap_session")


def runs_django_tests() -> bool:
    """Return whether Django's test environment is set up, or ``manage.py test`` or pytest-django is on its way there.

    Both runners load the applications before that set-up, and an application may already use a cache. At that time,
    only the main thread's stack shows the runner.
    """
    if hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data"):
        return True
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    for frame, _ in walk_stack(innermost) if innermost is not None else ():
        function = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        if function == _COMMAND and frame.f_locals.get("subcommand") in ("test", "testserver"):
            return True
        if function == _SPAWNED_WORKER or (function in _PYTEST and "pytest_django" in sys.modules):
            return True
    return False


def django_test_worker() -> str:
    """Return this process's name as a worker of ``test --parallel`` or pytest-xdist; empty in any other process."""
    number = getattr(sys.modules.get("django.test.runner"), "_worker_id", 0)
    return f"worker-{number}" if number else os.environ.get("PYTEST_XDIST_WORKER", "")
