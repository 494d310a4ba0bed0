"""Measure the tables of benchmarks/README.md.

    python -m benchmarks                                # all tables, apart from those that run only when named
    python -m benchmarks store locks --write            # some tables, and put them on the page
    python -m benchmarks rivals > first.md              # a group of tables
    python -m benchmarks --compare first.md second.md   # how well the ratios of two runs agree

Tables go to stdout and progress to stderr. A benchmark that fails or hangs does not stop the others. To change a
benchmark's settings, run its own command, which takes --help.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks import headlines, ratios, report

RIVALS, OTHERS, WHEN_NAMED = "rivals", "others", "only when named"
TIMEOUT_FACTOR = 5  # a benchmark is stopped after this many times its usual duration


class Benchmark(NamedTuple):
    """What follows ``python -m benchmarks.``, the group, and the usual duration on two idle cores."""

    command: str
    group: str
    seconds: int


BENCHMARKS = {
    "whole-site": Benchmark("whole_site", RIVALS, 330),
    "job-drain": Benchmark("job_drain", RIVALS, 180),
    "waiting-jobs": Benchmark("job_drain --waiting", RIVALS, 190),
    "distant-jobs": Benchmark("job_drain --delay 5 20", RIVALS, 170),
    "limited-jobs": Benchmark("job_drain --limited", RIVALS, 240),
    "rate-limited-jobs": Benchmark("job_drain --rate-limited", OTHERS, 120),
    "dispatcher": Benchmark("job_drain --dispatcher", OTHERS, 60),
    "job-backlog": Benchmark("job_backlog", OTHERS, 240),
    "schedules": Benchmark("schedules", OTHERS, 70),
    "many-alarms": Benchmark("many_alarms", OTHERS, 600),
    "job-processes": Benchmark("job_processes", RIVALS, 125),
    "jobs": Benchmark("jobs", RIVALS, 120),
    "messages": Benchmark("redis_messages", RIVALS, 60),
    "back-ends": Benchmark("redis_backends", RIVALS, 75),
    "cache": Benchmark("cache", RIVALS, 40),
    "topics": Benchmark("topics", RIVALS, 65),
    "calls": Benchmark("message_path calls", RIVALS, 60),
    "python-calls": Benchmark("message_path python", RIVALS, 145),
    "encrypted-calls": Benchmark("message_path encrypted", RIVALS, 170),
    "full-link": Benchmark("message_path link", RIVALS, 90),
    "streams": Benchmark("streams", RIVALS, 20),
    "pools": Benchmark("pools", RIVALS, 90),
    "cores": Benchmark("cores", RIVALS, 90),
    "growth": Benchmark("message_path ring", RIVALS, 35),
    "actors-by-key": Benchmark("actors_per_key", RIVALS, 65),
    "store": Benchmark("store", RIVALS, 135),
    "shards": Benchmark("shards", RIVALS, 125),
    "watches": Benchmark("store.watches", RIVALS, 45),
    "databases": Benchmark("store.databases", RIVALS, 55),
    "writers": Benchmark("store.writers", RIVALS, 70),
    "local-store": Benchmark("store.local", RIVALS, 20),
    "locks": Benchmark("locks", RIVALS, 55),
    "registry": Benchmark("registry", RIVALS, 20),
    "portal": Benchmark("portal", RIVALS, 30),
    "hash-ring": Benchmark("hash_ring", RIVALS, 20),
    "clocks": Benchmark("vector_clock", RIVALS, 10),
    "membership": Benchmark("membership", OTHERS, 420),
    "copies": Benchmark("store.copies", OTHERS, 110),
    "round-trips": Benchmark("store.round_trips", OTHERS, 110),
    "many-keys": Benchmark("store.many_keys", OTHERS, 130),
    "large-values": Benchmark("message_path large", OTHERS, 45),
    "actor-memory": Benchmark("message_path actors", OTHERS, 25),
    "operation-costs": Benchmark("operation_costs", OTHERS, 40),
    "floors": Benchmark("floors", OTHERS, 200),
    "actor-state": Benchmark("actor_state", OTHERS, 20),
    "idempotent-calls": Benchmark("idempotent_calls", OTHERS, 90),
    "instructions": Benchmark("instructions", OTHERS, 70),
    "dashboard": Benchmark("dashboard", OTHERS, 55),
    "scale": Benchmark("scale", WHEN_NAMED, 300),
    "first-writes": Benchmark("scale --first-writes", WHEN_NAMED, 90),
    "batches": Benchmark("scale 256 --batch 32 --early-writes", WHEN_NAMED, 200),
    "crowded-node": Benchmark("crowded_node --against 7f9bb783", WHEN_NAMED, 600),
    "large-ring": Benchmark("large_ring", WHEN_NAMED, 1_100),
    "soak": Benchmark("soak", WHEN_NAMED, 3_650),
}


def say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def run(benchmark: Benchmark, *, write: bool) -> str | None:
    """Run one benchmark, and end all processes that it started. Return why it failed, if it did."""
    command = [sys.executable, "-m", *f"benchmarks.{benchmark.command}".split(), *(["--write"] if write else [])]
    # Without cached bytecode, every process would compile clusterkit, and that would be counted in its start.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    timeout = 60 + TIMEOUT_FACTOR * benchmark.seconds
    try:
        child = subprocess.Popen(command, cwd=report.ROOT, env=environment, stdin=subprocess.DEVNULL, process_group=0)
    except OSError as error:
        return str(error)
    try:
        return f"exit status {child.returncode}" if child.wait(timeout) else None
    except subprocess.TimeoutExpired:
        return f"no result after {timeout} s"
    finally:
        child.send_signal(signal.SIGINT)  # so that it removes its servers, files and namespaces
        with suppress(subprocess.TimeoutExpired):
            child.wait(20)
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(child.pid, signal.SIGKILL)


def run_all(names: list[str], *, write: bool) -> list[str]:
    """Run the benchmarks one after another, and return the names of those that failed."""
    say(f"This takes about {sum(BENCHMARKS[name].seconds for name in names) / 60:.1f} minutes on an idle machine.")
    failed = []
    for name in names:
        benchmark, start = BENCHMARKS[name], time.monotonic()
        failure = run(benchmark, write=write)
        say(f"{name}: {f'FAILED ({failure})' if failure else 'done'} after {time.monotonic() - start:.0f} s")
        if failure:
            failed.append(name)
    return failed


def redraw() -> None:
    try:
        for path, text in headlines.derived_files().items():
            path.write_text(text, encoding="utf-8")
    except ValueError as error:
        sys.exit(str(error))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true", help="put the tables into the manual; needs an idle machine")
    parser.epilog = "\n".join(
        ["tables, with their commands, groups and usual durations:"]
        + [
            f"  {name:19}benchmarks.{each.command:25} {each.group:17}{each.seconds:4} s"
            for name, each in BENCHMARKS.items()
        ]
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"a table, or one of the groups {RIVALS} and {OTHERS}")
    parser.add_argument(
        "--compare", nargs=2, type=Path, metavar="FILE", help="compare two outputs; one may be the page"
    )
    parser.add_argument("--redraw", action="store_true", help="only update the charts and the README, as --write does")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in (*BENCHMARKS, RIVALS, OTHERS)]:
        parser.error(f"unknown table {unknown[0]!r}; the tables are {', '.join(BENCHMARKS)}")
    if options.compare:
        try:
            text, agree = ratios.compare(*(path.read_text(encoding="utf-8") for path in options.compare))
        except (OSError, ValueError) as error:
            parser.error(f"--compare: {error}")
        print(text)
        sys.exit(0 if agree else 1)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    wanted = options.names or [RIVALS, OTHERS]
    names = [name for name, each in BENCHMARKS.items() if name in wanted or each.group in wanted]
    failed = [] if options.redraw else run_all(names, write=options.write)
    if options.write or options.redraw:
        redraw()
    if failed:
        sys.exit(f"These benchmarks failed: {' '.join(failed)}")


if __name__ == "__main__":
    main()
