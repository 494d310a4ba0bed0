"""A node with very many actors, keys, watches or topics, an idle node, and the start of a client.

    python -m benchmarks.crowded_node [--against REVISION] [--only TEXT]

Needs PostgreSQL and valgrind. Each figure comes from one run of a program in `benchmarks.crowded_node.probes`.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks import report, servers
from benchmarks.crowded_node import probes
from benchmarks.revisions import checkout


class Row(NamedTuple):
    """One figure. A count has no unit."""

    label: str
    probe: Callable[..., Awaitable[float]]
    arguments: list[object]
    unit: str = ""


def all_rows() -> Iterator[Row]:
    yield Row("writes in `terminate` lost at a close, of 6,000 actors", probes.lost_rows, [6_000])
    for keys in (20_000, 100_000):
        label = f'changes of `save="after"` lost at a close, of {probes.CHANGED:,} among {keys:,} keys'
        yield Row(label, probes.lost_changes, [keys])
    yield Row("a call to a moving key, among 50,000", probes.moving_call, [50_000], "s")
    for kind in ("actors", "keys", "topics"):
        yield Row(f"longest stall in a close with 100,000 {kind}", probes.close_stall, [kind, 100_000], "s")
    for size in (500, 5_000):
        yield Row(f"1,000 writes beside {size:,} watches of other keys", probes.writes, [size], "ms")
    for size in (500, 5_000):
        yield Row(f"a publication beside {size:,} patterns", probes.publication, [size], "ms")
    yield Row("idle processor use, ten actor classes on PostgreSQL", probes.idle, [30], "%")
    yield Row("instructions to start a client", probes.client_start, [], "million")


def measure(row: Row, tree: Path) -> str:
    """Run the program of a row with the package of a tree, and return its cell."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        arguments = row.arguments
        if row.probe is probes.idle:
            arguments = [stack.enter_context(servers.postgres()).new_database(), *arguments]
        variables = {
            "PYTHONPATH": f"{tree}:{report.ROOT}",
            "PYTHONDONTWRITEBYTECODE": "",
            "CLUSTERKIT_LOCAL_DIR": folder,
        }
        command = [sys.executable, "-m", probes.__name__, json.dumps([row.probe.__name__, *arguments])]
        figure = float(subprocess.check_output(command, cwd=folder, env=os.environ | variables))
    print(f"{row.label}: {figure:g}", file=sys.stderr)
    if row.unit:
        return report.figure(figure, row.unit)
    return f"{figure:,.0f}"


def main() -> None:
    parser = report.parser(__doc__)
    parser.add_argument("--against", metavar="REVISION", help="add a column for a git revision")
    parser.add_argument("--only", default="", metavar="TEXT", help="measure the rows whose labels contain this")
    options = parser.parse_args()
    rows = [row for row in all_rows() if options.only in row.label]
    if not rows:
        parser.error(f"--only: no row contains {options.only!r}")
    if any(row.probe is probes.client_start for row in rows) and not shutil.which("valgrind"):
        sys.exit("valgrind is not installed. On Debian or Ubuntu, run: apt-get install valgrind")
    with ExitStack() as stack:
        trees = {"clusterkit": report.ROOT}
        if options.against:
            trees[options.against] = stack.enter_context(checkout(options.against))
        cells = [[row.label, *(measure(row, tree) for tree in trees.values())] for row in rows]
    report.publish("crowded-node", report.markdown(["", *trees], cells), options)


if __name__ == "__main__":
    main()
