"""How a fresh interpreter imports the program of its parent."""

import multiprocessing.spawn
import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any


def main_module() -> dict[str, str]:
    """Return how `multiprocessing.spawn.prepare` imports the main module again; empty if it cannot."""
    main = sys.modules["__main__"]
    if (spec := getattr(main, "__spec__", None)) is not None:
        return {} if spec.name.rpartition(".")[2] == "__main__" else {"init_main_from_name": spec.name}
    file = getattr(main, "__file__", None)
    return {"init_main_from_path": str(Path(file).absolute())} if file and Path(file).is_file() else {}


def python() -> str:
    """Return the program of an interpreter like this one."""
    path = os.fsdecode(multiprocessing.spawn.get_executable() or "")
    if not path or "uwsgi" in Path(path).name:  # a server that embeds Python gives its own program
        path = str(Path(sys.prefix, "bin", "python3"))
        multiprocessing.spawn.set_executable(path)  # for the resource tracker
    return path


def preparation() -> dict[str, Any]:
    """Return the arguments of this process and its key for `multiprocessing`, for `enter_program`.

    The start method is left out, or `multiprocessing.set_start_method` would raise an error in the child.
    """
    return {"sys_argv": sys.argv, "authkey": bytes(multiprocessing.current_process().authkey)}


def name_of(function: Any) -> tuple[str, str]:
    """Return a module and a name for a function, or for an object's class, that are equal in parent and child."""
    function = getattr(function, "func", function)  # of a partial
    named = function if hasattr(function, "__qualname__") else type(function)
    return str(getattr(named, "__module__", None)).replace("__mp_main__", "__main__"), named.__qualname__


def django_settings() -> str:
    """Return the module of Django's settings, if this process has set Django up from one."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return getattr(settings, "SETTINGS_MODULE", "") if settings is not None and settings.configured else ""


def enter_program(preparation: dict[str, Any], django_settings: str) -> None:
    """Prepare a fresh interpreter as `multiprocessing` does, and set Django up if the parent has."""
    multiprocessing.spawn.prepare(preparation)
    if django_settings:
        os.environ["DJANGO_SETTINGS_MODULE"] = django_settings
        import_module("django").setup()
