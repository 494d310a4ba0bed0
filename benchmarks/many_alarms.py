"""What distant alarms cost: ``python -m benchmarks.many_alarms --storage SQLite --alarms 20000 200000``.

Each key has one alarm between 30 and 60 days away. They are stored in bulk as release 0.4.0 would have left them, and a
first node writes their notices. It then sets one more alarm, which becomes due while no node runs. A new process opens
a node, waits for that alarm, and stays idle. All times are that process's CPU time.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from typing import Any

import psutil

from benchmarks import report, servers
from clusterkit import Config, GenServer, Node, alarm, call
from clusterkit.services.keyed.model.snapshot import ActorSnapshot, Alarm, pack_snapshot
from clusterkit.services.keyed.state.storage import ALARMS, STATES
from clusterkit.services.store.protocol.placement import PARTITIONS

STORAGES = ("SQLite", "PostgreSQL", "ring")
MONTH = 30 * 86_400.0  # seconds
BATCH = 5_000  # keys
CONFIG = Config(call_timeout=60, watchdog=None)
COLUMNS = ("first upgrade", "until the due alarm", "further checks", "idle, per minute", "extra memory")
fired = asyncio.Event()


class Subscription(GenServer):
    """A customer whose subscription is renewed by an alarm."""

    @call
    async def begin(self, delay: float) -> None:
        """Set the alarm."""
        self.set_alarm(self.renew, delay=delay)

    @alarm
    async def renew(self) -> None:
        """Tell the benchmark."""
        fired.set()


async def until_checked(node: Node, former_round: bytes | None = None) -> bytes:
    """Wait until all alarms are known to have notices, in another round than this one. Return the new round."""
    notices = node.actors.routes_to(Subscription.__name__).store.notices
    while True:
        coverage = await notices.coverage()
        if coverage is not None and coverage.round != former_round and len(coverage.places) == PARTITIONS:
            return coverage.round
        await asyncio.sleep(0.25)


async def fill(settings: dict[str, Any], alarms: int) -> tuple[float, bytes]:
    """Store the alarms. Return the CPU time for writing their notices, and the round of that check."""
    node = await Node("shop", config=CONFIG, **settings).open()
    first = time.time() + MONTH
    for start in range(0, alarms, BATCH):
        times = {f"customer-{n}": first + MONTH * n / alarms for n in range(start, min(alarms, start + BATCH))}
        states = {key: pack_snapshot(ActorSnapshot(1, b"\x80", {}, {"renew": Alarm(at)})) for key, at in times.items()}
        await node.store(ALARMS + Subscription.__name__).put_many(dict.fromkeys(times))
        await node.store(STATES + Subscription.__name__).put_many(states)
    began = time.process_time()
    subscriptions = node.actors(Subscription)
    checked = await until_checked(node)
    seconds = time.process_time() - began
    await subscriptions["ada"].begin(3.0)
    await node.aclose(leave="state_dir" not in settings)
    await asyncio.sleep(3.0)
    if fired.is_set():
        sys.exit("the node took too long to close, and has fired the alarm itself")
    return seconds, checked


async def restart(settings: dict[str, Any], former_round: str, idle: float) -> None:
    """Open a node, and print what the alarms cost it."""
    node = await Node("shop", config=CONFIG, **settings).open()
    await node.store(STATES + Subscription.__name__).get("ada")  # a ring has read its keys from disk by then
    memory, began = psutil.Process().memory_info().rss, time.process_time()
    node.actors(Subscription)
    await fired.wait()
    rung = checked = time.process_time()
    if "state_dir" in settings:
        await until_checked(node, bytes.fromhex(former_round))
        checked = time.process_time()
    await asyncio.sleep(idle)
    minute = (time.process_time() - checked) * 60 / idle
    print(json.dumps([rung - began, checked - rung, minute, psutil.Process().memory_info().rss - memory]))
    await node.aclose(leave=False)


async def measure(settings: dict[str, Any], alarms: int, idle: float) -> list[str]:
    upgrade, checked = await fill(settings, alarms)
    arguments = "-m", "benchmarks.many_alarms", "--restart", json.dumps([settings, checked.hex(), idle])
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE)
    due, checks, minute, memory = json.loads((await process.communicate())[0])
    return [
        report.figure(upgrade, "s"),
        report.figure(due * 1000, "ms"),
        report.figure(checks, "s") if checks else "none",
        report.figure(minute * 1000, "ms"),
        report.figure(memory / 1e6, "MB"),
    ]


def main() -> None:
    parser = report.parser(__doc__)
    parser.add_argument("--storage", choices=STORAGES, nargs="+", default=STORAGES)
    parser.add_argument("--alarms", type=report.count, nargs="+", default=(20_000, 200_000), help="more than 100")
    parser.add_argument("--idle", type=report.duration, default=65.0, help="seconds (default: %(default)s)")
    parser.add_argument("--restart", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.restart is not None:
        asyncio.run(restart(*json.loads(options.restart)))
        return
    if min(options.alarms) <= 100:
        parser.error("--alarms must be above 100, because a smaller class is never recorded as checked")
    rows = []
    for storage in options.storage:
        for alarms in options.alarms:
            with ExitStack() as stack:
                folder = os.environ["CLUSTERKIT_LOCAL_DIR"] = stack.enter_context(tempfile.TemporaryDirectory())
                settings = {"database": f"sqlite:///{folder}/shop.db"}
                if storage == "PostgreSQL":
                    postgres = servers.postgres()
                    settings = {"database": stack.enter_context(postgres).new_database()}
                elif storage == "ring":
                    settings = {"state_dir": f"{folder}/state"}
                rows.append([f"{storage}, {alarms:,} alarms", *asyncio.run(measure(settings, alarms, options.idle))])
    report.publish("many-alarms", report.markdown(["", *COLUMNS], rows), options)


if __name__ == "__main__":
    main()
