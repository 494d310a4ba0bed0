"""The clock of one thread's processor time, where the system cannot read it."""

import subprocess
import sys
import threading

from clusterkit.runtime import thread_clock
from tests.conftest import eventually


async def test_the_clock_of_a_thread_that_has_ended_returns_0():
    clocks = []
    thread = threading.Thread(target=lambda: clocks.append(thread_clock()))
    thread.start()
    thread.join()
    await eventually(lambda: clocks[0]() == 0)  # the system removes the thread a moment after `join`


def test_the_clock_of_a_green_thread_returns_0():
    program = """
from gevent import monkey
monkey.patch_all()
from clusterkit.runtime import thread_clock
print(thread_clock()())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "0.0\n"
