"""What an idle site writes to its disk: one job worker and one web worker on SQLite. Needs Linux.

    python -m benchmarks.idle

The figures are the processes' own counts of bytes sent to the disk, after the change log has reached its steady size.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack

import psutil

from clusterkit import Config, Node, cron, job

WARM_UP = 65.0  # seconds
ROLES = ("job worker", "web worker")


@cron("0 */6 * * *")
@job
def tidy() -> None:
    pass


async def serve(role: str, folder: str, lease: float) -> None:
    async with Node("site", database=f"sqlite:///{folder}/site.db", config=Config(lock_lease=lease)) as node:
        if role == "job worker":
            node.jobs.work(tidy)
        else:
            await node.jobs.enqueue(tidy)
        await node.run_until_signal()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument("--lease", type=float, default=Config().lock_lease, help="Config.lock_lease")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        role, folder = options.serve
        asyncio.run(serve(role, folder, options.lease))
        return
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        processes = []
        for role in ROLES:
            command = [sys.executable, "-m", __spec__.name, "--lease", str(options.lease), "--serve", role, folder]
            child = stack.enter_context(subprocess.Popen(command, env=os.environ | {"CLUSTERKIT_LOCAL_DIR": folder}))
            stack.callback(child.terminate)
            processes.append(psutil.Process(child.pid))
        time.sleep(WARM_UP)
        before = [process.io_counters().write_bytes for process in processes]
        time.sleep(options.seconds)
        for role, process, first in zip(ROLES, processes, before, strict=True):
            print(
                f"{role}: {(process.io_counters().write_bytes - first) / options.seconds * 60 / 1000:.0f} kB a minute"
            )


if __name__ == "__main__":
    main()
