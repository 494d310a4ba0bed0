"""Check that the packages needed by a command or an option are installed."""

from collections.abc import Mapping
from importlib import import_module

from clusterkit.cli.ask.failure import ExitCode, Failure


def check_packages(what: str, packages: Mapping[str, str]) -> None:
    """Raise `Failure` if a package is missing. ``packages`` maps each module to its name for pip.

    >>> check_packages("--http", {"json": "json"})
    """
    for module, name in packages.items():
        try:
            import_module(module)
        except ModuleNotFoundError:
            message = f"{what} needs {name}, which is not installed"
            raise Failure(ExitCode.REFUSED, "extra", message, f"pip install {' '.join(packages.values())}") from None
