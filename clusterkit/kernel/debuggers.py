"""Detect debuggers, because a loop that a debugger has stopped is not stalled."""

import sys
from types import FrameType

_MODULES = {"bdb", "pdb", "pydevd", "_pydevd_bundle", "debugpy"}
"""The modules of pdb and the debuggers built on it (ipdb, pudb), of PyCharm and of VS Code."""


def _is_debuggers(module: object) -> bool:
    return isinstance(module, str) and module.partition(".")[0] in _MODULES


def is_in_debugger(frame: FrameType | None) -> bool:
    """Return whether a debugger is on the stack. May be called from any thread."""
    while frame is not None:
        if _is_debuggers(frame.f_globals.get("__name__")):
            return True
        frame = frame.f_back
    return False


def has_debugger() -> bool:
    """Return whether a debugger traces the calling thread; if so, it may have stopped all threads."""
    monitoring = getattr(sys, "monitoring", None)  # from Python 3.12 on
    if monitoring is not None and monitoring.get_tool(monitoring.DEBUGGER_ID) is not None:
        return True
    return _is_debuggers(getattr(sys.gettrace(), "__module__", None)) or is_in_debugger(sys._getframe())
