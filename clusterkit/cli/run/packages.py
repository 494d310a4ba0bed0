"""Whether the packages that a command or an option needs are installed."""

from collections.abc import Mapping
from importlib import import_module

from clusterkit.cli.ask.failure import ExitCode, Failure


def check_packages(what: str, packages: Mapping[str, str]) -> None:
    """Raise `Failure` if one is missing. ``packages`` has for each module the name that pip knows.

    >>> check_packages("--http", {"json": "json"})
    """
    for module, name in packages.items():
        try:
            import_module(module)
        except ModuleNotFoundError:
            message = f"{what} needs {name}, which is not installed"
            raise Failure(ExitCode.REFUSED, "extra", message, f"pip install {' '.join(packages.values())}") from None
