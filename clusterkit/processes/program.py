"""How a fresh interpreter imports the program of its parent."""

import os
import sys
from importlib import import_module
from pathlib import Path


def main_module() -> dict[str, str]:
    """Return how `multiprocessing.spawn.prepare` imports the main module again; empty if it cannot."""
    main = sys.modules["__main__"]
    if (spec := getattr(main, "__spec__", None)) is not None:
        return {} if spec.name.rpartition(".")[2] == "__main__" else {"init_main_from_name": spec.name}
    file = getattr(main, "__file__", None)
    return {"init_main_from_path": str(Path(file).absolute())} if file and Path(file).is_file() else {}


def django_settings() -> str:
    """Return the module of Django's settings, if this process has set Django up from one."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return getattr(settings, "SETTINGS_MODULE", "") if settings is not None and settings.configured else ""


def enter_program(argv: list[str], django_settings: str) -> None:
    """Give a fresh interpreter the arguments of its parent, and set Django up if the parent has."""
    sys.argv[:] = argv
    if django_settings:
        os.environ["DJANGO_SETTINGS_MODULE"] = django_settings
        import_module("django").setup()
