"""How a benchmark prints its table and puts it into benchmarks/README.md.

This is a whole benchmark::

    from benchmarks import report, servers
    from benchmarks.side_by_side import Comparison, compare, rate

    async def measure(rounds: int, seconds: float) -> str:
        ...  # start clusterkit and the rival
        ours = partial(rate, store.get, cycle(KEYS), seconds, callers=64)
        theirs = partial(rate, client.get, cycle(KEYS), seconds, callers=64)
        return await compare("per second", [Comparison("gets, 64 callers", ours, {"etcd": theirs})], rounds)

    options = report.parser(__doc__, rounds=25, seconds=0.1).parse_args()
    rivals = servers.require("etcd", "aetcd")  # exits with the command that installs a missing one
    report.publish("gets", asyncio.run(measure(options.rounds, options.seconds)), options, rivals)

Parsing the options checks that the machine is idle; see `benchmarks.busy`.
`publish` prints the table under a line that gives the command, the versions and the processor. With ``--write`` it
also replaces the text between ``<!-- gets -->`` and ``<!-- end -->`` on the page. To add a benchmark:

- Measure the rival as its maintainers would configure it, and also in its usual configuration if that differs.
- Add a section with those two markers to the page. Its prose gives the method, reasons and limits, but no figure.
- Make the settings for the page the defaults, and add the module to ``BENCHMARKS`` in ``benchmarks/__main__.py``.
- Write ratios with `ratio`. Two runs are compared by the cells that it writes, which are found by the first cell of their
  row and the heading of their column. A ratio to a rival is above 1 when clusterkit is better.
"""

import argparse
import math
import os
import platform
import re
import shlex
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from benchmarks import busy

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "benchmarks/README.md"
TIMES = "\N{MULTIPLICATION SIGN}"
NOT_MEASURED = "n/a"
SECTION = re.compile(r"^<!-- (?!end )([\w-]+) -->$(.*?)^<!-- end -->$", re.DOTALL | re.MULTILINE)
TABLE = re.compile(r"^\|.*(?:\n\|.*)+", re.MULTILINE)
AGAINST = ", against "


class _Parser(argparse.ArgumentParser):
    """Checks the machine once the options are known, which is where every benchmark starts."""

    def parse_args(self, *arguments: Any, **keywords: Any) -> Any:
        options = super().parse_args(*arguments, **keywords)
        busy.check(will_publish=options.write)
        return options


def parser(doc: str | None, *, rounds: int | None = None, seconds: float | None = None) -> argparse.ArgumentParser:
    """Return a parser with ``--write``, and with ``--rounds`` and ``--seconds`` if they have a default."""
    made = _Parser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--write", action="store_true", help="put the table into the manual; needs an idle machine")
    if rounds:
        made.add_argument("--rounds", type=count, default=rounds, help="turns per contestant (default: %(default)s)")
    if seconds:
        made.add_argument("--seconds", type=duration, default=seconds, help="length of a turn (default: %(default)s)")
    return made


def count(text: str) -> int:
    """Parse an option that is a positive integer."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, not {text}")
    return int(text)


def duration(text: str) -> float:
    """Parse an option that is a positive number of seconds."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"must be a positive number of seconds, not {text}")
    return float(text)


def figure(value: float, unit: str = "") -> str:
    """Write a figure with three significant digits. NaN stands for a rival that is not installed.

    >>> figure(58934), figure(2.5, "ms"), figure(0.04126), figure(math.nan)
    ('58,900', '2.50 ms', '0.0413', 'n/a')
    """
    if math.isnan(value):
        return NOT_MEASURED
    rounded = float(f"{value:.3g}")
    decimals = max(0, 2 - math.floor(math.log10(abs(rounded)))) if rounded else 0
    return f"{rounded:,.{decimals}f} {unit}".strip()


def ratio(value: float) -> str:
    """Write a ratio: a figure followed by a multiplication sign."""
    return NOT_MEASURED if math.isnan(value) else figure(value) + TIMES


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table with a label and figures in each row."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (head, *rows))
    return "\n".join([first, "|---|" + "--:|" * (len(head) - 1), *rest])


def cells_of(table: str) -> list[list[str]]:
    """Return the head and the rows of a table."""
    head, _, *rows = ([cell.strip() for cell in line[1:-1].split("|")] for line in table.splitlines())
    return [head, *rows]


def by_rival(table: str) -> str:
    """Give each rival a column, if rows such as "put, against etcd" repeat a figure of clusterkit.

    Operations that have no rival in common get separate tables. Any other table is returned unchanged.
    """
    head, *rows = cells_of(table)
    if head[3:4] != ["ratio"] or not all(AGAINST in row[0] for row in rows):
        return table
    operations: dict[tuple[str, ...], dict[str, str]] = {}
    for label, ours, theirs, quotient, *further in rows:
        operation, _, rival = label.partition(AGAINST)
        operations.setdefault((operation, ours, *further), {})[rival] = f"{theirs} ({quotient})"
    if len(operations) == len(rows):
        return table
    groups: list[dict[tuple[str, ...], dict[str, str]]] = []
    for own, results in operations.items():
        related = [group for group in groups if any(results.keys() & other.keys() for other in group.values())]
        if related:
            related[0][own] = results
        else:
            groups.append({own: results})
    tables = []
    for group in groups:
        rivals = list(dict.fromkeys(rival for results in group.values() for rival in results))
        body = [[*own[:2], *(results.get(rival, "") for rival in rivals), *own[2:]] for own, results in group.items()]
        tables.append(markdown([*head[:2], *rivals, *head[4:]], body))
    return "\n\n".join(tables)


def processor() -> str:
    """Name the processor. On x86 say whether it has SHA instructions, which make signing faster."""
    info = Path("/proc/cpuinfo")
    text = info.read_text(encoding="utf-8") if info.exists() else ""
    if not (model := re.search(r"^model name\s*: (.*)", text, re.MULTILINE)):
        return platform.processor() or platform.machine()
    name = re.sub(r"\((R|TM)\)", "", model[1])
    return f"{name} {'with' if ' sha_ni' in text else 'without'} SHA instructions"


def machine() -> str:
    """Describe the day and the machine."""
    system = f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, {busy.describe()}"
    return f"{time.strftime('%Y-%m-%d')}, {system}"


def publish(name: str, table: str, options: argparse.Namespace, versions: Sequence[str] = ()) -> None:
    """Print one or more tables under their method line and, with ``--write``, replace the section ``name`` of its page."""
    command = shlex.join(["python", *(word for word in sys.orig_argv[1:] if word != "--write")])
    method = [f"`{command}`", ", ".join([f"Python {platform.python_version()}", *versions])]
    if getattr(options, "rounds", 1) > 1:
        length = f" of {options.seconds:g} s" if hasattr(options, "seconds") else ""
        method.append(f"medians of {options.rounds} turns{length}")
    method.append(f"on {processor()}")
    shown = TABLE.sub(lambda found: by_rival(found[0]), table)
    section = f"<!-- {name} -->\n\n{'; '.join(filter(None, method))}:\n\n{shown}\n\n<!-- end -->"
    print(f"Measured on {machine()}.", file=sys.stderr)
    print(section, end="\n\n", flush=True)
    if not options.write:
        return
    if f"| {NOT_MEASURED} |" in table:
        sys.exit(f"The table {name!r} was not written, because a rival is missing.")
    page = PAGE.read_text(encoding="utf-8")
    if name not in dict(SECTION.findall(page)):
        sys.exit(f"The table {name!r} was not written: add the lines <!-- {name} --> and <!-- end --> to {PAGE}.")
    PAGE.write_text(SECTION.sub(lambda old: section if old[1] == name else old[0], page), encoding="utf-8")
