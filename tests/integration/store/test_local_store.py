"""Stores of processes that are killed or forked: every write that was acknowledged is there."""

import signal
import subprocess
import sys
from pathlib import Path

from clusterkit.services.store.file import StoreFile
from clusterkit.services.store.limits import unpack
from tests.support import forked

WRITE = """
import asyncio, sys
from clusterkit.services.store.local import LocalStore

async def write(store, caller):
    while True:
        number = await store.update(caller, lambda number: (number or 0) + 1)
        await store.put(f"{caller}/{number % 10}", [number] * 100)
        print(caller, number, flush=True)

async def main():
    async with LocalStore(sys.argv[1]) as store:
        await asyncio.gather(*(write(store, f"caller-{caller}") for caller in range(8)))

asyncio.run(main())
"""
STRICT = sys.executable, "-W", "error", "-W", "ignore:This process:DeprecationWarning"  # of a fork with threads
FORK = """
import asyncio, os, sys
from clusterkit.errors import UsageError
from clusterkit.services.store.local import LocalStore

async def main():
    async with LocalStore(sys.argv[1]) as store:
        await store.put("ada", 1)
        if not (child := os.fork()):
            try:
                store.get("ada").send(None)
            except UsageError as error:
                os._exit(7 if "before this process was forked" in str(error) else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        await store.put("ada", 2)
        os._exit(0)  # as a kill would

asyncio.run(main())
"""

FORK_AND_EXIT = """
import os, sys
from clusterkit.services.store.file import StoreFile

file = StoreFile.open(sys.argv[1])
file.write({}, 1, 0.0)
if not (child := os.fork()):
    file.close()
    sys.exit(7)  # the interpreter ends, and lets go of all that it has
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
file.write({}, 2, 0.0)
os._exit(0)
"""


def test_a_killed_process_loses_no_acknowledged_write(tmp_path: Path) -> None:
    path = tmp_path / "store.sqlite"
    acknowledged: dict[str, int] = {}
    for run in range(20):
        with forked.Popen([sys.executable, "-c", WRITE, str(path)], stdout=subprocess.PIPE, text=True) as child:
            assert child.stdout is not None
            lines = [child.stdout.readline() for _ in range(10 + 7 * run)]
            child.send_signal(signal.SIGKILL)  # while it writes
            lines += child.stdout
        for line in lines:
            if line.endswith("\n"):
                caller, number = line.split()
                acknowledged[caller] = int(number)
        file = StoreFile.open(path)
        values = {key: unpack(record.packed) for key, record in file.records}
        file.close()
        assert acknowledged
        for caller, last in acknowledged.items():
            assert values[caller] >= last, f"run {run}"  # later ones may not have been acknowledged
            assert values[f"{caller}/{last % 10}"][0] >= last, f"run {run}"


def test_a_forked_child_leaves_the_store_to_its_parent(tmp_path: Path) -> None:
    path = tmp_path / "store.sqlite"
    subprocess.run([*STRICT, "-c", FORK, str(path)], check=True, timeout=60)
    file = StoreFile.open(path)
    assert [(key, unpack(record.packed)) for key, record in file.records] == [("ada", 2)]
    file.close()


def test_a_forked_child_that_ends_takes_no_write_with_it(tmp_path: Path) -> None:
    path = tmp_path / "store.sqlite"
    subprocess.run([*STRICT, "-c", FORK_AND_EXIT, str(path)], check=True, timeout=60)
    file = StoreFile.open(path)
    assert file.revision == 2
    file.close()
