"""How long all members take to notice a join, a kill, a hang or a split, compared with serf and Erlang/OTP.

    python -m benchmarks.membership
    python -m benchmarks.membership --nodes 32 --system clusterkit --act kill --rounds 50
    python -m benchmarks.membership --act split --act move --act stall --split 60

Every member runs in its own network namespace, which needs root. Otherwise the members use the loopback interface, and
splits and byte counts are left out. Each member reports when its own list changes: see `benchmarks.membership.views`.
The three clusters run at the same time. They take turns at joins, kills and leaves, and do the acts that are mostly waiting
together. Acts that take a system more than a minute are done once. The act `cut` is repeated with twice as many members.
"""

import argparse
import asyncio
import math
import signal
import sys
from collections import defaultdict
from contextlib import AsyncExitStack
from statistics import median

from benchmarks import report, servers
from benchmarks.membership.acts import STALL, Acts
from benchmarks.membership.cluster import Cluster, System
from benchmarks.membership.clusterkit_system import Clusterkit
from benchmarks.membership.erlang_system import Erlang
from benchmarks.membership.hosts import Subset, hosts_of
from benchmarks.membership.serf_system import Serf
from clusterkit.testing.namespaces import why_unavailable

SYSTEMS: dict[str, type[System]] = {"clusterkit": Clusterkit, "serf": Serf, "erlang": Erlang}
TITLES = {"erlang": "Erlang/OTP"}
PROGRAMS = {"serf": "serf", "erlang": "erl"}
USUAL_ACTS, OPTIONAL_ACTS = ("idle", "leave", "kill", "hang", "split", "cut"), ("move", "stall")
IN_TURNS = ("leave", "kill")
ERLANG_TIMEOUT = 60.0  # seconds: its default net_ticktime, before which it notices no hang or split
ROWS = {
    "join": ("join", "s"),
    "start": ("join, from the start of its process", "s"),
    "leave": ("leave", "s"),
    "kill": ("`kill -9`", "s"),
    "hang": ("hang (`SIGSTOP`)", "s"),
    "move": ("restart with the same name at another address", "s"),
    "heal": ("all alive again after a network split of {split:g} s", "s"),
    "cut": ("a member that is cut off has no quorum", "s"),
    "larger cut": ("the same with {larger} members", "s"),
    "stall": (f"members declared down during a stall of {STALL:g} s", ""),
    "cpu": ("an idle member's CPU", "%"),
    "sent": ("what an idle member sends", "B/s"),
    "rss": ("an idle member's memory", "MB"),
}
Samples = defaultdict[tuple[str, str], list[float]]  # by system and row; infinite for what did not happen in time


def rounds_of(act: str, system: str, options: argparse.Namespace) -> int:
    """Return how often a system does an act."""
    if (act, system) == ("split", "erlang") and options.split < ERLANG_TIMEOUT:
        return 0
    if act in ("idle", "split", "cut") or (act, system) in (("hang", "erlang"), ("move", "serf")):
        return 1
    return int(options.rounds)


def cell(samples: list[float], unit: str) -> str:
    """Write the median, and the maximum if there are several samples."""
    if not samples:
        return ""
    middle, most = (
        "never" if math.isinf(each) else report.figure(each, unit) for each in (median(samples), max(samples))
    )
    return middle if len(samples) == 1 else f"{middle} ({most})"


async def measure(systems: list[str], options: argparse.Namespace) -> Samples:
    """Start one cluster of each system, and do the acts."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)  # leave no process or namespace behind
    samples: Samples = defaultdict(list)
    names = {
        system: [f"{system[0]}{number}" for number in range(options.nodes + 2)] for system in systems
    }  # two spares
    async with AsyncExitStack() as stack:
        hosts = await stack.enter_async_context(hosts_of([name for each in names.values() for name in each]))
        acts = {}
        for system in systems:
            cluster = await stack.enter_async_context(Cluster(SYSTEMS[system](), Subset(hosts, names[system])))
            await cluster.begin(options.nodes)
            acts[system] = Acts(cluster, idle=options.idle, hold=options.split, patience=options.timeout).by_name

        async def repeat(act: str, system: str, rounds: int) -> None:
            for _ in range(rounds):
                for row, value in (await acts[system][act]()).items():
                    if act in IN_TURNS or row not in ("join", "start"):  # other joins overlap between the systems
                        samples[system, row].append(math.inf if value is None else value)

        for act in (act for act in acts[systems[0]] if act in (options.act or USUAL_ACTS)):
            if act in IN_TURNS:
                for system in systems * options.rounds:
                    await repeat(act, system, 1)
            else:
                await asyncio.gather(*(repeat(act, system, rounds_of(act, system, options)) for system in systems))
    return samples


def main() -> None:
    parser = report.parser(__doc__, rounds=5)
    parser.add_argument("--nodes", type=report.count, default=8, help="members of each cluster (default: %(default)s)")
    parser.add_argument("--system", choices=SYSTEMS, action="append", help="may be repeated (default: all)")
    parser.add_argument("--act", choices=USUAL_ACTS + OPTIONAL_ACTS, action="append", help="may be repeated")
    parser.add_argument("--idle", type=report.duration, default=20.0, help="seconds to watch the idle clusters")
    parser.add_argument("--split", type=report.duration, default=15.0, help="seconds that a split lasts at least")
    parser.add_argument("--timeout", type=report.duration, default=90.0, help="seconds to wait after a move or a split")
    options = parser.parse_args()
    systems = [system for system in SYSTEMS if system in (options.system or SYSTEMS)]
    rivals = [version for system in systems if system in PROGRAMS for version in servers.require(PROGRAMS[system])]
    if reason := why_unavailable():
        print(f"Using the loopback interface, without splits and byte counts: {reason}", file=sys.stderr)
    samples = asyncio.run(measure(systems, options))

    # The time in which a lone member notices its state may grow with the cluster.
    larger = argparse.Namespace(**vars(options) | {"nodes": 2 * options.nodes, "act": ["cut"]})
    if samples[systems[0], "cut"]:
        for (system, _), times in asyncio.run(measure(systems, larger)).items():
            samples[system, "larger cut"] = times

    rows = [
        [
            title.format(split=options.split, larger=larger.nodes),
            *(cell(samples[system, row], unit) for system in systems),
        ]
        for row, (title, unit) in ROWS.items()
    ]
    head = [f"{options.nodes} members: median (maximum)", *(TITLES.get(system, system) for system in systems)]
    report.publish("membership", report.markdown(head, [row for row in rows if any(row[1:])]), options, rivals)


if __name__ == "__main__":
    main()
