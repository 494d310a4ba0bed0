"""For ``.ci/run lowest``: print the lowest declared version of every dependency, or import every module."""

import importlib
import pkgutil
import sys
import tomllib
from pathlib import Path

FOR_DEVELOPERS = {"dev", "docs", "bench"}
NEEDS_A_FRAMEWORK = (  # which the user brings
    "clusterkit.contrib.",
    "clusterkit.testing.plugin",
    "clusterkit.testing.suite_fixtures",
)


def print_requirements() -> None:
    """Print the dependencies of the package and of its extras for users, each pinned to its lower bound."""
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    extras = [lines for name, lines in project["optional-dependencies"].items() if name not in FOR_DEVELOPERS]
    for line in (line for lines in (project["dependencies"], *extras) for line in lines):
        if line.startswith("clusterkit["):
            continue
        if ">=" not in line.partition(";")[0]:
            sys.exit(f"{line} has no lower bound")
        print(line.replace(">=", "==", 1))


def import_modules() -> None:
    """Import every module of the installed package. The demo alone uses few of the extras."""
    for module in pkgutil.walk_packages(importlib.import_module("clusterkit").__path__, "clusterkit."):
        if not module.name.startswith(NEEDS_A_FRAMEWORK):
            importlib.import_module(module.name)


if __name__ == "__main__":
    {"requirements": print_requirements, "import": import_modules}[sys.argv[1]]()
