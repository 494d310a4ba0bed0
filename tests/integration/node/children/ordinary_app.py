"""Runs one function in another process, and prints what it has left behind as JSON.

The arguments are the scenario, the kind of that process, and optionally the start method of a process of
`multiprocessing` in which all of this happens.
"""

import asyncio
import atexit
import gc
import gzip
import io
import json
import logging
import multiprocessing
import multiprocessing.util
import os
import re
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

from clusterkit import JobFailed, Node, ProcessDied, job, sync

kept = []
logger, audit = logging.getLogger("shop"), logging.getLogger("audit")


class Stamp:
    """A filter that adds a mark to each message."""

    def __init__(self, mark):
        self.mark, self.count = mark, 0

    def filter(self, record):
        self.count += 1
        record.msg = f"{record.msg} {self.mark}{self.count}"
        return True


def mask(record):
    masked = logging.makeLogRecord(vars(record) | {"msg": re.sub(r"\d{16}", "****", record.getMessage()), "args": ()})
    return "secret" not in masked.msg and masked


logger.addFilter(Stamp("imported"))


def shared_memory():
    """Import the module late, because a child reaches its parent's resource tracker differently before that."""
    return import_module("multiprocessing.shared_memory")


if "IMPORTS_EARLY" in os.environ:
    shared_memory()


# -- what the other process does


def write_late(name):
    time.sleep(0.5)
    Path(name).write_text("written")


def start_thread():
    threading.Thread(target=write_late, args=["thread"]).start()


def write():
    kept.extend([Path("text").open("w"), Path("bytes").open("w+b"), gzip.open("zipped", "wt")])  # noqa: SIM115
    for file in kept[-3:]:
        file.write(b"written" if file.name == "bytes" else "written")
    start_thread()
    kept.append(pool := ThreadPoolExecutor(1))
    pool.submit(time.sleep, 0.2)
    pool.submit(write_late, "pool")
    atexit.register(write_late, "exit")


def log():
    logger.warning("card %s", "4111111111111111")
    logger.warning("secret")
    logger.warning("paid")
    audit.warning("unhandled %s", "4111111111111111")


def attach():
    """Use shared memory that did not exist when this process started."""
    Path("started").touch()
    while not Path("name").exists():
        time.sleep(0.01)
    kept.append(shared_memory().SharedMemory(Path("name").read_text()))
    kept[-1].buf[0] = 7
    time.sleep(0.5)  # a resource tracker of its own would be running by now


def compute(*, dies=False):
    import joblib  # noqa: PLC0415 - the other scenarios start sooner
    import numpy as np  # noqa: PLC0415

    os.environ["JOBLIB_TEMP_FOLDER"] = str(Path("joblib").absolute())
    with joblib.Parallel(2) as parallel:
        sums = parallel(joblib.delayed(np.sum)(array) for array in [np.ones(500_000)] * 2)
        files = [path for path in Path("joblib").rglob("*") if path.is_file()]
        Path("sums").write_text(f"{sum(sums):g} from {len(files)} file")
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)


def die():
    compute(dies=True)


def inherit(*queues):
    for queue in queues:
        queue.put("reached")


def choose_method():
    multiprocessing.set_start_method("spawn")
    Path("method").write_text(multiprocessing.get_start_method())


def make_temporary_folder():
    Path("folder").write_text(multiprocessing.util.get_temp_dir())


def unfreeze():
    gc.unfreeze()


# -- the ways to start it


def setup(function, node):
    function()


@job(process="spawn", retries=0)
def spawned(name):
    globals()[name]()


@job(process=True, retries=0)
def forked(name):
    globals()[name]()


async def run(way, function, *arguments):
    if way == "multiprocessing":
        process = multiprocessing.get_context("spawn").Process(target=function, args=arguments)
        process.start()
        await asyncio.to_thread(process.join)
        return

    async with Node("shop", database="memory") as node:
        if way == "child":
            await node.start_processes(partial(setup, partial(function, *arguments)), 1)
        else:
            node.jobs.work(globals()[way])
            await (await node.jobs.enqueue(globals()[way], function.__name__)).result()


# -- scenarios


async def files(way):
    with Path("parent").open("w") as own:
        own.write("once")
        await run(way, write)
    found = {name: Path(name).read_text() for name in ("text", "bytes", "thread", "pool", "exit", "parent")}
    if way == "forked":  # an interpreter that exits may close the layers of such a file in the wrong order
        assert gzip.decompress(Path("zipped").read_bytes()) == b"written"
    return found


async def logs(way):
    streams = [io.StringIO(), io.StringIO()]
    for stream in streams:
        logger.addHandler(logging.StreamHandler(stream))
    logger.handlers[1].addFilter(Stamp("handler"))
    logger.addFilter(Stamp("main"))
    logger.addFilter(mask)
    audit.addFilter(mask)
    if way == "here":
        log()
    else:
        await run(way, log)
    return [stream.getvalue().splitlines() for stream in streams]


async def memory(way):
    running = asyncio.create_task(run(way, attach))
    while not (Path("started").exists() or running.done()):
        await asyncio.sleep(0.01)
    shared = shared_memory().SharedMemory(create=True, size=1)
    Path("draft").write_text(shared.name)
    Path("draft").rename("name")
    await running

    await asyncio.sleep(0.5)
    again = shared_memory().SharedMemory(shared.name)
    again.unlink()
    return again.buf[0]


async def parallel(way, function=compute):
    with suppress(JobFailed, ProcessDied):
        await run(way, function)
    return [Path("sums").read_text(), [str(path) for path in Path("joblib").rglob("*")]]


async def killed(way):
    return await parallel(way, die)


async def manager(way):
    with multiprocessing.Manager() as shared:
        await run(way, inherit, queue := shared.Queue())
        return queue.get_nowait()


async def method(way):
    multiprocessing.set_start_method("spawn")
    await run(way, choose_method)
    return Path("method").read_text()


async def finalizers(way):
    own = multiprocessing.util.Finalize(None, Path("finalized").touch, exitpriority=0)
    await run(way, make_temporary_folder)
    own.cancel()
    return [Path(Path("folder").read_text()).exists(), Path("finalized").exists()]


async def unfrozen(way):
    with Path("parent").open("w") as own:
        own.write("once")
        await run(way, unfreeze)
    return Path("parent").read_text()


async def blocking(way):
    def work():
        with sync.Node("shop", database="memory") as node:
            node.jobs.work(globals()[way])
            node.jobs.enqueue(globals()[way], "start_thread").result()

    await asyncio.to_thread(work)
    return Path("thread").read_text()


def main(scenario, way):
    print("result:", json.dumps(asyncio.run(globals()[scenario](way))))


if __name__ == "__main__" and sys.argv[3:]:
    outer = multiprocessing.get_context(sys.argv[3]).Process(target=main, args=sys.argv[1:3])
    outer.start()
    outer.join()
elif __name__ == "__main__":
    main(*sys.argv[1:])
