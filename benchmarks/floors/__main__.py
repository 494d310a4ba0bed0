"""The processor time of each feature, through each interface, as a ratio to its floor. Lower is better.

    python -m benchmarks.floors                       # all rows, and then the worst ten
    python -m benchmarks.floors shard_ /client/       # the rows whose names contain one of these texts
    python -m benchmarks.floors put/child/models1k    # one row, which need not be among the usual ones
    python -m benchmarks.floors --against ../other    # also the clusterkit of a checkout or a git revision

A row is named feature/interface/value. The rows are in rows.py, and the values in values.py. It needs Linux.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks import report, revisions, servers
from benchmarks.floors.contestant import TurnFailed, contestant
from benchmarks.floors.rows import FEATURES, OVER_MEMBER, WITH_GRPC, Row, all_rows, by_scene, matching
from benchmarks.floors.timing import TakeTurn
from benchmarks.side_by_side import Turn, Turns, take_turns

OURS, OTHER, FLOOR, OTHER_FLOOR, GRPC = "clusterkit", "other tree", "floor", "other tree's floor", "grpc.aio"


@contextmanager
def other_tree(against: str | None) -> Iterator[Path | None]:
    """Yield a folder that has only the package of a checkout or revision."""
    if against is None:
        yield None
    elif (package := Path(against, "clusterkit")).is_dir():
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "clusterkit").symlink_to(package.resolve())
            yield Path(folder)
    else:
        with revisions.checkout(against) as tree:
            yield tree


def turns_for(row: Row, contestants: Mapping[str, TakeTurn], seconds: float) -> dict[str, Turn]:
    """Return the turns of one round."""
    turns: dict[str, Turn] = {name: partial(take_turn, row, seconds) for name, take_turn in contestants.items()}
    if str(row) not in WITH_GRPC:
        turns.pop(GRPC, None)
    if row.option == OVER_MEMBER:
        for tree, floor in {OURS: FLOOR, OTHER: OTHER_FLOOR}.items():
            if tree in contestants:
                turns[floor] = partial(contestants[tree], Row(row.feature, "member", row.value), seconds)
    return turns


async def measure_row(row: Row, contestants: Mapping[str, TakeTurn], options: argparse.Namespace) -> Turns | None:
    """Return the turns of a row, or None if it has failed. The other tree is left out of a row that it fails."""
    if OTHER in contestants:
        try:
            await contestants[OTHER](row, options.seconds)
        except TurnFailed as error:
            print(f"{row} fails in {options.against}: {str(error).splitlines()[-1]}", file=sys.stderr)
            contestants = {name: take_turn for name, take_turn in contestants.items() if name != OTHER}
    try:
        return await take_turns(turns_for(row, contestants, options.seconds), options.rounds)
    except TurnFailed as error:
        print(f"{row} has failed:\n{error}", file=sys.stderr)
        return None


async def measure(rows: Sequence[Row], other: Path | None, options: argparse.Namespace) -> dict[Row, Turns]:
    """Measure one scene after another, and print each row. Return those that have not failed."""
    results = {}
    print(table({}, options.against), flush=True)
    for scene in by_scene(rows):
        module = FEATURES[scene[0].feature].module
        entries = {OURS: (module, report.ROOT), FLOOR: (f"{module}_floor", report.ROOT)}
        if other:
            entries[OTHER] = module, other
        if any(str(row) in WITH_GRPC for row in scene):
            entries = {GRPC: ("messages_grpc", report.ROOT), **entries}
        async with AsyncExitStack() as stack:
            contestants = {
                name: await stack.enter_async_context(contestant(module, scene, tree))
                for name, (module, tree) in entries.items()
            }
            for row in scene:
                if turns := await measure_row(row, contestants, options):
                    results[row] = turns
                    print(table({row: turns}, options.against).splitlines()[-1], flush=True)
    print()
    return results


def table(results: Mapping[Row, Turns], against: str | None) -> str:
    """Return the times of some rows, and their ratios to the floor."""
    head = ["processor time", OURS, FLOOR, "times the floor"]
    if against:
        head += [against, "times the floor there"]
    lines = []
    for row, turns in results.items():
        cells = [
            f"`{row}`",
            microseconds(turns, OURS),
            microseconds(turns, FLOOR),
            report.ratio(turns.ratio(OURS, FLOOR)),
        ]
        if against:
            floor = OTHER_FLOOR if row.option == OVER_MEMBER else FLOOR
            cells += [microseconds(turns, OTHER), report.ratio(turns.ratio(OTHER, floor))]
        lines.append(cells)
    return report.markdown(head, lines)


def grpc_table(results: Mapping[Row, Turns], against: str | None) -> str:
    """Return the rows that gRPC has run too. As with any rival, a ratio above 1 means that clusterkit is better."""
    head = ["processor time", OURS, "grpc.aio on streams over TLS", "ratio"]
    if against:
        head.append(f"ratio of {against}")
    lines = []
    for row, turns in results.items():
        cells = [f"`{row}`", *turns.cells(OURS, GRPC, "us", is_time=True)]
        if against:
            cells.append(report.ratio(turns.ratio(GRPC, OTHER)))
        lines.append(cells)
    return report.markdown(head, lines)


def microseconds(turns: Turns, name: str) -> str:
    return report.figure(turns.median(name), "us")


def parse_options() -> tuple[argparse.Namespace, list[Row]]:
    parser = report.parser(__doc__, rounds=7, seconds=0.03)
    parser.add_argument("texts", nargs="*", metavar="TEXT", help="the name of a row, or a part of some names")
    parser.add_argument("--against", metavar="TREE", help="a checkout or git revision that takes turns with this one")
    parser.add_argument("--worst", type=report.count, default=10, help="rows in the last table (default: %(default)s)")
    options = parser.parse_args()
    if options.write and (options.texts or options.against):
        parser.error("--write needs all rows, and this tree alone")
    if unknown := [text for text in options.texts if not matching(text)]:
        parser.error(f"no row matches {unknown[0]!r}; see benchmarks/floors/rows.py")
    return options, [row for text in options.texts for row in matching(text)] or all_rows()


def main() -> None:
    options, rows = parse_options()
    versions = servers.require("cryptography", "msgpack", "numpy", "pydantic", "grpcio")
    with other_tree(options.against) as other:
        results = asyncio.run(measure(rows, other, options))
    if failed := [str(row) for row in dict.fromkeys(rows) if row not in results]:
        sys.exit(f"These rows have failed: {' '.join(failed)}")

    worst = sorted(results, key=lambda row: -results[row].ratio(OURS, FLOOR))[: options.worst]
    tables = [table({row: results[row] for row in worst}, options.against)]
    if with_grpc := {row: turns for row, turns in results.items() if GRPC in turns.results}:
        tables.insert(0, grpc_table(with_grpc, options.against))
    report.publish("floors", "\n\n".join(tables), options, versions)


if __name__ == "__main__":
    main()
