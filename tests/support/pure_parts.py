"""For the coverage gate of ``.ci/run newest``: prints the files of the pure parts, or with ``tests`` their unit tests."""

import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
ALSO = ("clusterkit.core.transport.rate_limit", "clusterkit.core.transport.redial")  # pure, beside modules that are not


def pure_parts() -> list[Path]:
    """The packages and modules that the import contract keeps free of I/O, as paths below ``clusterkit``."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [names] = [each["source_modules"] for each in contracts if each["name"].startswith("Pure parts")]
    helpers = [Path("base", path.stem) for path in sorted((ROOT / "clusterkit/base").glob("[!_]*.py"))]
    return [*helpers, *(Path(*name.split(".")[1:]) for name in (*names, *ALSO))]


def unit_tests(part: Path) -> list[str]:
    """The unit tests that correspond to a package or a module."""
    folder = ROOT / "tests" / "unit" / part.as_posix().removeprefix("core/").removeprefix("services/")
    if part.parts[0] == "base":
        return [str(folder.parent)]
    if folder.is_dir():
        return [str(folder)]
    return [str(path) for path in folder.parent.glob(f"test_{part.name}*.py")]


if __name__ == "__main__":
    if sys.argv[1:] == ["tests"]:
        print(*dict.fromkeys(path for part in pure_parts() for path in unit_tests(part)), sep="\n")
    else:
        print(*(f"clusterkit/{part}{ending}" for part in pure_parts() for ending in (".py", "/*")), sep=",")
