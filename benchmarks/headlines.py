"""What is derived from the tables of the benchmark page: its two charts of ratios, and the README's table.

A headline names an operation but no rival. Of all rivals and configurations that were measured for that operation, the one
that gives clusterkit the lowest ratio is shown. A row of the README names its rival, and quotes only the ratio,
which is not the quotient of the two median rates.
"""

import math
import re
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import NamedTuple

from benchmarks.ratios import WITH_RATIO, Cell, ratios_in
from benchmarks.report import AGAINST, PAGE, ROOT, SECTION, TABLE, TIMES, cells_of


class Headline(NamedTuple):
    """An operation: its words in the README, its table, and the label of its rows there, without the rival."""

    title: str
    table: str
    operation: str


class ReadmeRow(NamedTuple):
    """A row of the README: its words, and the table, row and column that it quotes."""

    title: str
    table: str
    operation: str
    rival: str


README_ROWS = [
    ReadmeRow("Calls between two nodes, 64 callers", "calls", "calls, 64 callers", "tuned Erlang/OTP"),
    ReadmeRow("Calls, one caller", "calls", "calls, one caller", "tuned Erlang/OTP"),
    ReadmeRow("Empty async jobs in SQLite", "job-drain", "SQLite, async", "tuned Dramatiq on Redis"),
    ReadmeRow("Empty async jobs in PostgreSQL", "job-drain", "PostgreSQL, async", "tuned PgQueuer"),
]
CAPABILITIES = {
    "A whole Django site": [Headline("requests", "whole-site", "the usual site")],
    "Calls": [
        Headline("64 callers", "calls", "calls, 64 callers"),
        Headline("one caller", "calls", "calls, one caller"),
    ],
    "Actors by key": [
        Headline("a saved change, 64 callers", "actors-by-key", "a saved change, 64 callers"),
        Headline("one caller", "actors-by-key", "a saved change, one caller"),
    ],
    "Topics": [
        Headline("acknowledged deliveries", "topics", "4 subscribers: deliveries per second, acknowledged"),
        Headline("delay", "topics", "4 subscribers: time until all have a message"),
    ],
    "Replicated store": [
        Headline("durable put, 64 callers", "store", "durable put, 64 callers"),
        Headline("one caller", "store", "durable put, one caller"),
    ],
    "Store in a database": [
        Headline("put with SQLite", "databases", "put with SQLite"),
        Headline("with PostgreSQL", "databases", "put with PostgreSQL"),
    ],
    "Locks": [
        Headline("three voters", "locks", "three voters: lock and unlock"),
        Headline("one machine", "locks", "one machine: lock and unlock"),
    ],
    "Jobs": [
        Headline("rate with SQLite", "job-drain", "SQLite, async"),
        Headline("with PostgreSQL", "job-drain", "PostgreSQL, async"),
        Headline("time until a job starts", "jobs", "on disk: time from enqueue to start"),
    ],
    "Channels, Socket.IO": [
        Headline("`group_send` to 1,000", "messages", "Channels `group_send` until 1,000 consumers have it"),
        Headline("`emit`", "messages", "Socket.IO `emit` to another worker and back"),
    ],
    "Django cache": [
        Headline("`get`", "back-ends", "Django cache `get`"),
        Headline("`set` without a sync", "back-ends", "Django cache `set`, `fsync=False`"),
    ],
    "Rate limits": [
        Headline("one process, no sync", "back-ends", "limits `hit`, `fsync=False`"),
        Headline("four processes", "back-ends", "limits `hit`, `fsync=False`: per second"),
    ],
    "Registry": [Headline("time until a change is known", "registry", "until another process knows of a change")],
    "Read-through cache": [
        Headline("hit at a peer, 64 callers", "cache", "peer hit, 64 callers"),
        Headline("one caller", "cache", "peer hit, one caller"),
    ],
    "Portal": [Headline("get, 64 connections", "portal", "get")],
}
README_TABLE = re.compile(r"(^## Speed\n(?:(?![|#]).*\n)*)(?:\|.*\n)+", re.MULTILINE)

WIDTH, ROW, TOP = 1_000, 24, 72  # pixels
RIVAL_X, AXIS_LEFT, AXIS_RIGHT = 340, 610, 940
TICKS = (0.01, 0.03, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 100, 300, 1000)
STYLE = """<style>
svg { fill: #1f2933 } .card { fill: #fff } .grid { stroke: #e4e7eb } .one { stroke: #52606d }
.minor { fill: #52606d } .win { fill: #1769b5 } .loss { fill: #c2570c }
@media (prefers-color-scheme: dark) {
svg { fill: #e6edf3 } .card { fill: #161b22 } .grid { stroke: #30363d } .one { stroke: #9aa5b1 }
.minor { fill: #9aa5b1 } .win { fill: #58a6ff } .loss { fill: #f0883e }
}
</style>"""


class Bar(NamedTuple):
    """One row of a chart."""

    label: str
    rival: str
    ratio: float


def short(ratio: float) -> str:
    """Write a ratio with about two digits."""
    return f"{ratio:.{2 if ratio < 1 else 1 if ratio < 10 else 0}f}{TIMES}"


def chart(title: str, bars: Sequence[Bar]) -> str:
    """Return an SVG with bars that start at 1 on a logarithmic axis."""
    low, high = min(0.5, *(bar.ratio for bar in bars)), max(2, *(bar.ratio for bar in bars))
    bottom = TOP + ROW * len(bars)

    def x_of(ratio: float) -> float:
        return round(AXIS_LEFT + (AXIS_RIGHT - AXIS_LEFT) * math.log(ratio / low) / math.log(high / low), 1)

    def text(x: float, y: float, words: str, attributes: str = "") -> str:
        plain = words.replace("`", "")
        return f'<text x="{x:g}" y="{y:g}"{attributes and " "}{attributes}>{escape(plain)}</text>'

    one, size = x_of(1), f'width="{WIDTH}" height="{bottom + 36}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 36}" {size} font-family="system-ui, sans-serif" font-size="13">',
        STYLE,
        f'<rect class="card" {size} rx="10"/>',
        text(20, 30, title, 'font-size="15" font-weight="bold"'),
        text(RIVAL_X, TOP - 10, "rival", 'class="minor"'),
        text(one - 8, TOP - 10, "rival is faster", 'class="loss" text-anchor="end"'),
        text(one + 8, TOP - 10, "clusterkit is faster", 'class="win"'),
    ]
    for tick in (tick for tick in TICKS if low <= tick <= high):
        parts.append(f'<path class="grid" d="M{x_of(tick):g} {TOP}V{bottom}"/>')
        parts.append(text(x_of(tick), bottom + 18, f"{tick:g}{TIMES}", 'class="minor" text-anchor="middle"'))
    for number, bar in enumerate(bars):
        y, end, wins = TOP + ROW * number, x_of(bar.ratio), bar.ratio >= 1
        shape = f'x="{min(one, end):g}" y="{y + 4}" width="{abs(end - one):.1f}" height="16"'
        value = short(bar.ratio)
        parts += [
            text(20, y + 17, bar.label),
            text(RIVAL_X, y + 17, bar.rival, 'class="minor"'),
            f'<rect class="{"win" if wins else "loss"}" {shape}/>',
            text(end + 5, y + 17, value) if wins else text(end - 5, y + 17, value, 'text-anchor="end"'),
        ]
    return "\n".join([*parts, f'<path class="one" d="M{one:g} {TOP - 22}V{bottom}"/>', "</svg>", ""])


def against_the_fastest(headline: Headline, ratios: Mapping[Cell, float]) -> Bar:
    """Return the lowest ratio of an operation. Its rival is named in the row or else in the column."""
    bars = []
    for cell, ratio in ratios.items():
        operation, _, rival = cell.row.partition(AGAINST)
        if (cell.table, operation) == (headline.table, headline.operation) and cell.column.startswith("ratio to "):
            bars.append(Bar(headline.title, rival or cell.column.removeprefix("ratio to "), ratio))
    if not bars:
        raise ValueError(f"{PAGE} has no ratio for this entry of CAPABILITIES in benchmarks/headlines.py: {headline}")
    return min(bars, key=lambda bar: bar.ratio)


def results_in(page: str) -> dict[str, list[Bar]]:
    """Return the results of each capability. One whose table is new and has never been measured is left out."""
    ratios, empty = ratios_in(page), {name for name, section in SECTION.findall(page) if not section.strip()}
    return {
        capability: [against_the_fastest(headline, ratios) for headline in headlines]
        for capability, headlines in CAPABILITIES.items()
        if not any(headline.table in empty for headline in headlines)
    }


def ratio_in(section: str, quoted: ReadmeRow) -> str:
    """Return the ratio to a rival, from a table with a column for each rival."""
    for head, *rows in map(cells_of, TABLE.findall(section)):
        for row in rows:
            cell = dict(zip(head, row, strict=True)).get(quoted.rival, "")
            if row[0] == quoted.operation and (both := WITH_RATIO.fullmatch(cell)):
                return short(float(both[2].rstrip(TIMES).replace(",", "")))
    raise ValueError(f"{PAGE} has no figure for this entry of README_ROWS in benchmarks/headlines.py: {quoted}")


def readme_with(readme: str, page: str) -> str:
    """Return the README with the page's figures for `README_ROWS` as the table of its section "Speed"."""
    lines = ["| | rival | ratio |", "|---|---|--:|"]
    sections = dict(SECTION.findall(page))
    for row in README_ROWS:
        section = sections[row.table].strip()
        if not section:
            continue
        lines.append(f"| {row.title} | {row.rival} | {ratio_in(section, row)} |")
    updated, found = README_TABLE.subn(lambda old: old[1] + "\n".join(lines) + "\n", readme)
    if not found:
        raise ValueError('the README has no table under the heading "## Speed"')
    return updated


def derived_files() -> dict[Path, str]:
    """Return what the charts and the README must contain to agree with the page."""
    page = PAGE.read_text(encoding="utf-8")
    results = results_in(page)
    headlines = [bar._replace(label=f"{name}: {bar.label}") for name, bars in results.items() for bar in bars]
    ring = [
        Bar(cell.row, "uhashring", ratio)
        for cell, ratio in ratios_in(page).items()
        if cell.table == "hash-ring" and not cell.row.startswith("memory")
    ]
    readme, images = ROOT / "README.md", ROOT / "docs" / "images"
    title = "clusterkit's speed divided by its fastest rival's, on a logarithmic scale"
    return {
        images / "headline.svg": chart(title, headlines),
        images / "ring-speed.svg": chart("HashRing's speed divided by uhashring's, on a logarithmic scale", ring),
        readme: readme_with(readme.read_text(encoding="utf-8"), page),
    }
