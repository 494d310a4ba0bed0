"""The interpreter's private hooks still exist, and do what `interpreter` says. Some need a process of their own."""

import multiprocessing
import subprocess
import sys
import threading

from clusterkit.base.introspection.interpreter import target_of


def output_of(program, *flags):
    command = [sys.executable, *flags, "-c", f"from clusterkit.base.introspection.interpreter import *\n{program}"]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)


def test_the_target_of_a_thread_and_of_a_process_is_found():
    assert target_of(threading.Thread(target=print)) is print
    assert target_of(multiprocessing.Process(target=print)) is print


def test_the_flags_are_found():
    assert output_of("print(*interpreter_flags())", "-O").stdout.split()[0] == "-O"


def test_the_steps_of_an_exit_can_be_taken_by_hand():
    program = """
import atexit, os, threading
atexit.register(print, "forgotten")
reset_exit()
atexit.register(print, "exit function")
may_end = threading.Event()
threading.Thread(target=lambda: may_end.wait() and print("thread")).start()
before_threads_are_joined(lambda: (print("hook"), may_end.set()))
join_threads()
run_exit_functions()
os._exit(0)
"""
    assert output_of(program, "-u").stdout.splitlines() == ["hook", "thread", "exit function"]


def test_a_dropped_coroutine_is_offered_first():
    program = """
async def taken(): pass
async def passed_on(): pass
intercept_dropped_coroutines(lambda coroutine: coroutine.__name__ == "taken")
taken(), passed_on()
"""
    warnings = output_of(program).stderr
    assert ("'taken'" in warnings, "'passed_on'" in warnings) == (False, True)
