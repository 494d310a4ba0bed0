"""Helpers that look at the processes, members and log records of a parent and its children."""

import logging
import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.integration.node.children.child_app import Worker

ROOT = Path(__file__).parents[4]
WAIT = 120.0  # seconds


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def started_processes():
    """Return the running nurseries and children of `start_processes` below this process."""
    found = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            if "clusterkit.node.child" in " ".join(process.cmdline()):
                found.append(process)
    return found


def worker_on(node, child):
    return node.ref(Worker, "worker", on=child)


async def process_of(node, child):
    return psutil.Process(await worker_on(node, child).call(Worker.pid))


def names(node):
    return {member.name for member in node.ring.members}


def failures(caplog):
    """Return the errors in which a parent reports the end of a child."""
    errors = [record for record in caplog.records if record.levelno == logging.ERROR]
    return [record for record in errors if record.name == "clusterkit.node" and record.process == os.getpid()]


@contextmanager
def running(folder, *arguments):
    """Run Python in a session of its own, with its output in the file ``output``. Kill it after the block."""
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    environment.pop("PYTHONUNBUFFERED", None)
    with (folder / "output").open("w") as output:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def run(folder, *arguments):
    """Run Python to its end, and return its exit code and its output."""
    with running(folder, *arguments) as process:
        return process.wait(WAIT), (folder / "output").read_text()
