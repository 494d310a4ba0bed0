"""All benchmarks of the message path, with the rivals that are installed. About four minutes.

python -m benchmarks.message_path                # print all tables
python -m benchmarks.message_path --write        # and put them into docs/benchmarks.md
python -m benchmarks.message_path calls large    # some of: calls, large, ring, actors, messages
"""

import argparse
import asyncio
import os
import re
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.message_path import calls, growth, large_values
from benchmarks.message_path.calls import CASTS, LOCAL, Load, Rows
from benchmarks.side_by_side import machine, markdown

PAGE = Path(__file__).parents[2] / "docs" / "benchmarks.md"
RUNS, SECONDS = 40, 0.1
LOADS = [Load(64, callers) for callers in (64, 256, CASTS, 1)] + [
    Load(1 << 10, 64),
    Load(64 << 10, 64),
    Load(64, LOCAL),
]


def row(load: Load, results: dict[str, Rows]) -> list[str]:
    """Return the cells of one load; those for a missing rival are empty."""
    key = "p50" if load == Load(64, 1) else "rate"
    figures = {kind: rows[str(load)] for kind, rows in results.items()}
    ours = figures["asyncio"]
    cells = [f"{load}: {'per second' if key == 'rate' else 'p50, us'}", f"{ours[key]:,.0f}", "", "", ""]
    if theirs := figures.get("erlang"):
        cells[2:4] = f"{theirs[key]:,.0f}", f"{ours[key] / theirs[key]:.2f}"
    if uvloop := figures.get("uvloop"):
        cells[4] = f"{uvloop['rate'] / ours['rate']:.2f}"
    return cells


def erlang_release() -> str:
    """Return the name of the installed Erlang."""
    program = 'io:format("Erlang/OTP ~s", [erlang:system_info(otp_release)]), halt().'
    return subprocess.check_output(["erl", "-noshell", "-eval", program], stdin=subprocess.DEVNULL, text=True)


def calls_and_casts() -> str:
    """Measure all loads, in turns with the rivals."""
    kinds = ["asyncio"]
    for kind, command in calls.INSTALL.items():
        if calls.is_installed(kind):
            kinds.append(kind)
        else:
            print(f"{kind} is left out; to install it: {command}")
    results = calls.measure(kinds, LOADS, RUNS, SECONDS)
    head = ("load", "clusterkit", erlang_release() if "erlang" in kinds else "Erlang", "ratio", "uvloop")
    return markdown(head, (row(load, results) for load in LOADS))


TABLES: dict[str, Callable[[], str]] = {
    "calls": calls_and_casts,
    "large": lambda: asyncio.run(large_values.measure()),
    **{curve: partial(growth.measure, curve) for curve in growth.CURVES},
}


def write(name: str, text: str) -> None:
    """Replace one table of the page."""
    before, after = re.split(rf"(?s)<!-- {name} -->.*?<!-- end -->", PAGE.read_text())
    PAGE.write_text(f"{before}<!-- {name} -->\n\n{text}\n\n<!-- end -->{after}")


def main() -> None:
    """Read the arguments and run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", default=TABLES)
    parser.add_argument("--write", action="store_true", help="put the tables into docs/benchmarks.md")
    options = parser.parse_args()
    if unknown := set(options.tables) - set(TABLES):
        parser.error(f"unknown table {unknown.pop()!r}; the tables are {', '.join(TABLES)}")
    where = f"{machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} at the start"
    for name in options.tables:
        text = f"`python -m benchmarks.message_path {name}`, {where}:\n\n{TABLES[name]()}"
        print(text, end="\n\n", flush=True)
        if options.write:
            write(name, text)


if __name__ == "__main__":
    main()
