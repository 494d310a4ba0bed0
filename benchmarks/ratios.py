"""Reading the ratios in benchmarks/README.md or in the output of a run, and comparing two runs."""

import math
import re
from typing import NamedTuple

from benchmarks.report import AGAINST, NOT_MEASURED, SECTION, TABLE, TIMES, cells_of, markdown, ratio

TOLERANCE = 0.15
WITH_RATIO = re.compile(rf"(.+) \(([\d,.]+{TIMES}|{NOT_MEASURED})\)")  # a cell in the column of a rival


class Cell(NamedTuple):
    """Where a ratio is. A column that is headed "ratio" is named after the rival before it: "ratio to etcd"."""

    table: str
    row: str
    column: str


def _number(written: str) -> float:
    return math.nan if written == NOT_MEASURED else float(written[:-1].replace(",", ""))


def ratios_in(text: str) -> dict[Cell, float]:
    """Return the ratios of all tables between markers. If a table occurs twice, the later one counts."""
    found = {}
    for name, section in dict(SECTION.findall(text)).items():
        for table in TABLE.findall(section):
            head, *rows = cells_of(table)
            columns = [f"ratio to {head[at - 1]}" if each == "ratio" else each for at, each in enumerate(head)]
            for row in rows:
                for column, cell in zip(columns, row, strict=True):
                    if both := WITH_RATIO.fullmatch(cell):
                        found[Cell(name, row[0] + AGAINST + column, "ratio to rival")] = _number(both[2])
                    elif re.fullmatch(rf"[\d,.]+{TIMES}", cell):
                        found[Cell(name, row[0], column)] = _number(cell)
                    elif cell == NOT_MEASURED and column.startswith("ratio"):
                        found[Cell(name, row[0], column)] = math.nan
    return found


def compare(first: str, second: str) -> tuple[str, bool]:
    """Return a report on the ratios of two runs, and whether they agree.

    They agree if both have the same ratios, and the larger of each pair exceeds the smaller by at most `TOLERANCE`.
    """
    one, other = ratios_in(first), ratios_in(second)
    cells, rows, faults = list(one | other), [], []
    for cell in cells:
        pair = one.get(cell, math.nan), other.get(cell, math.nan)
        name = f"{cell.table}: {cell.row}, {cell.column}"
        if any(map(math.isnan, pair)):
            faults.append(f"- {name}: not measured in both runs")
            continue
        difference = round(max(pair) / min(pair) - 1, 3)
        rows.append([name, *map(ratio, pair), f"{100 * difference:.1f} %"])
        if difference > TOLERANCE:
            faults.append(f"- {name}: {rows[-1][-1]}")
    summary = f"{len(cells) - len(faults)} of {len(cells)} ratios agree within {100 * TOLERANCE:.0f} %."
    table = markdown(["ratio", "first run", "second run", "difference"], rows)
    return "\n".join([table, "", f"{summary} The others:" if faults else summary, *faults]), bool(rows) and not faults
