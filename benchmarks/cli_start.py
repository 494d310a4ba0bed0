"""The time that the command line takes for its help, and for requests to a node on this machine.

    python -m benchmarks.cli_start

Each figure covers a whole process. CPU time varies less than wall time on a busy machine. The first two rows show
the shares of Python and click, and the next three compare the import of a node with that of httpx.
"""

import argparse
import os
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import busy

COOKIE = "the cookie of a benchmark"
ROOT = Path(__file__).resolve().parents[1]
COMMAND = ("-m", "clusterkit")


class Took(NamedTuple):
    """What starts took, in seconds."""

    wall: list[float]
    processor: list[float]


def measure(environ: dict[str, str], arguments: Sequence[str], rounds: int) -> Took:
    """Run a Python with these arguments, one after the other."""
    took = Took([], [])
    for _ in range(rounds):
        before, begun = _processor(), time.perf_counter()
        subprocess.run([sys.executable, *arguments], env=environ, capture_output=True, check=True)
        took.wall.append(time.perf_counter() - begun)
        took.processor.append(_processor() - before)
    return took


def _processor() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args().rounds
    busy.check()
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    environ = os.environ | {"CLUSTERKIT_COOKIE": COOKIE, "PYTHONPATH": path}
    started = [sys.executable, *COMMAND, "start", "alpha@127.0.0.1:0", "--ring", "benchmark"]
    node = subprocess.Popen(started, env=environ, stdout=subprocess.PIPE, text=True)
    try:
        assert node.stdout is not None
        port = node.stdout.readline().strip().rpartition(":")[2]
        lines = {
            "python -c pass": ("-c", "pass"),
            "python -c 'import click'": ("-c", "import click"),
            "python -c 'import httpx'": ("-c", "import httpx"),
            "python -c 'from clusterkit import Node'": ("-c", "from clusterkit import Node"),
            "python -c 'from clusterkit import Node; Node(\"a\")'": ("-c", "from clusterkit import Node; Node('a')"),
            "clusterkit --help": (*COMMAND, "--help"),
            "clusterkit completion bash": (*COMMAND, "completion", "bash"),
            "clusterkit version": (*COMMAND, "version"),
            "clusterkit ping": (*COMMAND, "-p", port, "ping"),
            "clusterkit members": (*COMMAND, "-p", port, "members"),
        }
        print("| command | best (s) | median (s) | CPU (s) |\n|---|--:|--:|--:|")
        for line, arguments in lines.items():
            took = measure(environ, arguments, rounds)
            print(
                f"| `{line}` | {min(took.wall):.3f} | {median(took.wall):.3f} | {min(took.processor):.3f} |", flush=True
            )
    finally:
        node.terminate()
        node.communicate()


if __name__ == "__main__":
    main()
