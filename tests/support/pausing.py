"""A pytest plugin that pauses processes at random, as a busy machine does, to bring rare races to light.

With ``--pause SEED``, each process that runs tests gets a companion. A few times a second, the companion stops that
process or one of its descendants for a moment. The seed fixes the lengths of the pauses, but not what they interrupt,
so a failure may not repeat: read its output.

Resuming a process would undo a pause that a test has made itself. So while a file that pauses processes is being
tested, only the test's own process is paused.
"""

import os
import random
import re
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import cache

import psutil
import pytest

LONGEST = 0.3  # seconds of one pause, which is below the shortest lease and failure timeout that tests configure
INTERVAL = 0.5  # average seconds between two pauses
PAUSES_PROCESSES = re.compile(r"SIGSTOP|SIGTSTP|\.pause\(|\.suspend\(\)|freeze")
EVERY_PROCESS, OWN_PROCESS, NO_PROCESS = b"e", b"o", b"n"
COMPANION = pytest.StashKey[subprocess.Popen]()


def pytest_addoption(parser):
    parser.addoption("--pause", type=int, metavar="SEED", help="pause the tests' processes at random, to find races")


def pytest_unconfigure(config):
    if COMPANION in config.stash:
        config.stash[COMPANION].stdin.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Pause only during the test itself, and not while its fixtures start servers."""
    if (seed := item.config.getoption("--pause")) is None:
        return (yield)
    if COMPANION not in item.config.stash:
        item.config.stash[COMPANION] = start_companion(f"{seed}/{os.environ.get('PYTEST_XDIST_WORKER')}")
    orders = item.config.stash[COMPANION].stdin
    orders.write(OWN_PROCESS if pauses_processes(item.path) else EVERY_PROCESS)
    try:
        return (yield)
    finally:
        orders.write(NO_PROCESS)


@cache
def pauses_processes(path):
    return PAUSES_PROCESSES.search(path.read_text(encoding="utf-8")) is not None


def start_companion(seed):
    command = [sys.executable, "-P", __file__, str(os.getpid()), seed]
    companion = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)
    companion.wait()  # it continues in a process that is not our child, so that no test finds it
    return companion


def pause_at_random(tested, chance):
    """Follow the orders on stdin until that is closed, or the tested process has exited."""
    order = NO_PROCESS
    while tested.is_running():
        if select.select([0], [], [], chance.expovariate(1 / INTERVAL))[0]:
            if not (order := os.read(0, 1024)[-1:]):
                return
        elif order != NO_PROCESS:
            with suppress(psutil.Error):
                descendants = tested.children(recursive=True) if order == EVERY_PROCESS else []
                pause(chance.choice([tested, *descendants]), chance.uniform(0, LONGEST))


def pause(process, seconds):
    parent = process.parent()
    if parent is not None and parent.name() == "nsenter":  # it would stop too, and wait for a signal of its own
        return
    if process.status() != psutil.STATUS_STOPPED:
        process.send_signal(signal.SIGSTOP)
        try:
            time.sleep(seconds)
        finally:
            process.send_signal(signal.SIGCONT)


if __name__ == "__main__" and os.fork() == 0:
    pause_at_random(psutil.Process(int(sys.argv[1])), random.Random(sys.argv[2]))
