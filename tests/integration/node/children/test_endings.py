"""However a program ends, neither its children nor the commands that they have started are left."""

import os
import signal
from contextlib import contextmanager, suppress

import psutil
import pytest

from tests.integration.node.children import ending_app
from tests.integration.node.children.family import WAIT, is_running, run, running
from tests.support.nodes import eventually

pytestmark = pytest.mark.slow


class Program:
    """A running `ending_app`."""

    def __init__(self, folder, process):
        self.folder, self.process, self.descendants = folder, process, []

    @property
    def output(self):
        return (self.folder / "output").read_text()

    async def wait_until_ready(self):
        await eventually(lambda: (self.folder / "ready").exists() or self.process.poll() is not None, WAIT)
        assert self.process.poll() is None, self.output
        self.descendants = psutil.Process(self.process.pid).children(recursive=True)
        self.nursery, self.child, _command = self.descendants

    async def ended(self):
        """Wait until all processes are gone, and return the exit code of the program."""
        await eventually(lambda: self.process.poll() is not None and not any(map(is_running, self.descendants)), WAIT)
        return self.process.returncode


@contextmanager
def started(folder, *arguments):
    with running(folder, ending_app.__file__, *arguments) as process:
        program = Program(folder, process)
        try:
            yield program
        finally:
            for descendant in program.descendants:
                with suppress(psutil.NoSuchProcess):
                    descendant.kill()


async def test_a_normal_end(tmp_path):
    with started(tmp_path, "return", "idle") as program:
        await program.wait_until_ready()
        (tmp_path / "go").touch()
        assert await program.ended() == 0, program.output
    assert (tmp_path / "reason").read_text() == "shutdown"


async def test_an_exception(tmp_path):
    with started(tmp_path, "exception", "blocked", "2") as program:
        await program.wait_until_ready()
        (tmp_path / "go").touch()
        assert await program.ended() == 1
    assert "LookupError: no weights" in program.output


async def test_ctrl_c(tmp_path):
    with started(tmp_path, "return", "blocked", "2") as program:
        await program.wait_until_ready()
        os.killpg(program.process.pid, signal.SIGINT)
        assert await program.ended() == -signal.SIGINT
    assert program.output.count("\nKeyboardInterrupt") == 1


async def test_sigterm_for_all_processes_is_one_orderly_stop(tmp_path):
    with started(tmp_path, "signal", "idle") as program:
        await program.wait_until_ready()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            program.nursery.send_signal(number)
            program.child.send_signal(number)
        program.process.terminate()
        assert await program.ended() == 0, program.output
    assert "the child answers: True" in program.output
    assert "has failed" not in program.output
    assert (tmp_path / "reason").read_text() == "shutdown"


async def test_a_kill_of_the_parent(tmp_path):
    with started(tmp_path, "return", "blocked") as program:
        await program.wait_until_ready()
        program.process.kill()
        assert await program.ended() == -signal.SIGKILL


async def test_a_kill_of_the_nursery_and_the_parent(tmp_path):
    with started(tmp_path, "return", "blocked") as program:
        await program.wait_until_ready()
        program.process.send_signal(signal.SIGSTOP)  # it must not start a replacement
        program.nursery.kill()
        program.process.kill()
        assert await program.ended() == -signal.SIGKILL


QUIET_PROGRAM = """
import asyncio, atexit, gc, time
from clusterkit import Node

def finish():
    gc.collect()
    time.sleep(0.3)
    print("finished")

def serve(node):
    atexit.register(finish)

async def main():
    async with Node("shop") as node:
        await node.start_processes(serve, 1)

if __name__ == "__main__":
    asyncio.run(main())
"""


def test_a_child_runs_its_exit_functions_in_a_program_without_log_handlers(tmp_path):
    (tmp_path / "quiet.py").write_text(QUIET_PROGRAM)
    code, output = run(tmp_path, "quiet.py")
    assert (code, "finished" in output, "killed" in output) == (0, True, False), output


EXECUTOR_PROGRAM = """
import asyncio, atexit, concurrent.futures, sys, threading
from clusterkit import Config, Node

threads = concurrent.futures.ThreadPoolExecutor(2)

async def serve(node):
    global processes
    processes = concurrent.futures.ProcessPoolExecutor(1)
    await asyncio.wrap_future(processes.submit(abs, 1))
    if "endless" in sys.argv:
        threads.submit(threading.Event().wait)
    atexit.register(print, "finished")

async def main():
    async with Node("shop", config=Config(drain_timeout=2 if "endless" in sys.argv else 60)) as node:
        await node.start_processes(serve, 1)

if __name__ == "__main__":
    asyncio.run(main())
"""


def test_a_child_ends_by_itself_with_an_open_process_pool(tmp_path):
    (tmp_path / "executors.py").write_text(EXECUTOR_PROGRAM)
    code, output = run(tmp_path, "executors.py")
    assert (code, "finished" in output, "killed" in output) == (0, True, False), output


def test_a_child_whose_thread_never_ends_is_killed_and_the_log_says_why(tmp_path):
    (tmp_path / "executors.py").write_text(EXECUTOR_PROGRAM)
    code, output = run(tmp_path, "executors.py", "endless")
    assert (code, "for its threads" in output) == (0, True), output
