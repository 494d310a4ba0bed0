"""Reads ``CLUSTERKIT_LOCAL_DIR``, and points it to a folder of their own for tests.

Otherwise a test that opens ``Node("shop")`` would join the development server, and change its data. The rules:

- Tests use the folder ``@tests-UID`` inside the folder that the run would otherwise use. The name is the same in
  every run, so nothing piles up, and a process that a test starts finds the folder even if the runner has not imported
  clusterkit.
- A value that the tests have set themselves is kept. The value that the runner was started with is the server's too.
- The main thread chooses, at the import and whenever it creates or first uses a node. The choice is stored in the
  environment, for the other threads and for the processes that the tests start.

`clusterkit` imports this module early, so it must import little.
"""

import os
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from clusterkit.base.introspection.runners import runs_tests

_VARIABLE = "CLUSTERKIT_LOCAL_DIR"
_PREFIX = "@tests-"  # "@" cannot occur in the name of a group
_replaced: dict[str, str] = {}  # the former value of the variable, by the value that this process has given it


def local_dir(environ: Mapping[str, str] = os.environ) -> str:
    """Return the folder for this process's groups and locks, or "" for the default folders."""
    given, is_runner = os.environ.get(_VARIABLE, ""), runs_tests()
    if not (is_runner or "PYTEST_CURRENT_TEST" in os.environ):
        if given in _replaced and is_runner is False:  # the program has run some tests, and now continues
            os.environ[_VARIABLE] = _replaced[given]
    elif os.name == "posix" and given not in _replaced and (not given or (is_runner and _is_inherited(given))):
        _keep_apart(given)
    return environ.get(_VARIABLE, "")


def chosen_dir() -> str:
    """Return the folder that the program itself has chosen, which does not change when its tests begin or end."""
    folder = local_dir()
    return _replaced.get(folder, folder)


def default_folder() -> Path:
    """Return the folder that all processes of this user share, however they were started."""
    base = Path("/tmp")  # noqa: S108 - its owner and mode are checked
    return (base if base.is_dir() else Path(tempfile.gettempdir())) / f"clusterkit-{os.getuid()}"


def _keep_apart(given: str) -> None:
    outer = Path(given or default_folder()).absolute()  # tests may change the working directory
    with suppress(OSError):  # the first node reports it
        outer.mkdir(mode=0o700)
    folder = str(outer / f"{_PREFIX}{os.getuid()}")
    os.environ[_VARIABLE], _replaced[folder] = folder, given


def _is_inherited(given: str) -> bool:
    """Return whether the run was started with this value, which only Linux tells, and no outer run has chosen it."""
    runner = os.getppid() if "PYTEST_XDIST_WORKER" in os.environ else "self"
    with suppress(OSError):
        variables = Path(f"/proc/{runner}/environ").read_bytes().split(b"\0")
        return os.fsencode(f"{_VARIABLE}={given}") in variables and not Path(given).name.startswith(_PREFIX)
    return False
