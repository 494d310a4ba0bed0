"""A forked program behaves like one in a new interpreter, and ends with the process that started it."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from clusterkit.testing import fork_server
from tests.support import forked

PROGRAMS = {
    "arguments and surroundings": "import os, sys; print(sys.argv, os.getcwd(), os.environ['GREETING'], __name__)",
    "input": "print(input(), input())",
    "exit code": "import sys; print('out'); sys.exit(3)",
    "text as exit code": "import sys; sys.exit('no such thing')",
    "error": "print('before'); raise LookupError('no such thing')",
    "ctrl-c": "raise KeyboardInterrupt",
    "exit at once": "import os; os._exit(4)",
    "killed": "import os, signal; os.kill(os.getpid(), signal.SIGKILL)",
    "terminated": "import os, signal; os.kill(os.getpid(), signal.SIGTERM)",
    "signal handlers": "import signal; print([(each, signal.getsignal(each)) for each in signal.valid_signals()])",
    "threads and exit handlers": (
        "import atexit, threading, time; atexit.register(print, 'last'); print('main');"
        "threading.Thread(target=lambda: (time.sleep(0.05), print('thread'))).start()"
    ),
    "descriptors": "import os; print(sorted(each for each in os.listdir('/proc/self/fd') if int(each) < 3))",
    "streams": "import sys; print(sys.stdout.encoding, sys.stderr.errors, sys.stdout.line_buffering, file=sys.stderr)",
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_runs_as_it_does_in_a_new_interpreter(program: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", program, "one", "--two"]
    env = {**os.environ, "GREETING": "hällo"}
    new, fork = (
        run(command, env=env, cwd=tmp_path, input="a\nb\n", capture_output=True, text=True, timeout=60)
        for run in (subprocess.run, forked.run)
    )
    assert (fork.returncode, fork.stdout) == (new.returncode, new.stdout)
    assert fork.stderr.splitlines()[-1:] == new.stderr.splitlines()[-1:]


def test_a_module_and_a_file_run_as_the_main_program(tmp_path: Path) -> None:
    (tmp_path / "beside.py").write_text("name = 'beside'")
    (tmp_path / "program.py").write_text("import beside, sys; print(__name__, beside.name, sys.argv[1:])")
    for how in (["-m", "program"], [tmp_path / "program.py"]):
        done = forked.run(
            [sys.executable, *how, "x"], env=os.environ, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert (done.stdout, done.stderr) == ("__main__ beside ['x']\n", "")


ORPHAN = """
import os, sys, time
from clusterkit.testing import fork_server
status = fork_server.request(["-c", "import time; time.sleep(600)"], environment=os.environ, streams=(0, 1, 2), modules=())
print(fork_server.read_number(status), flush=True)
os._exit(0)
"""


@pytest.mark.skipif(not fork_server.AVAILABLE, reason="needs Linux")
def test_a_program_ends_with_the_process_that_started_it() -> None:
    done = subprocess.run([sys.executable, "-c", ORPHAN], stdout=subprocess.PIPE, text=True, timeout=60, check=True)
    deadline = time.monotonic() + 60
    while Path(f"/proc/{int(done.stdout)}").exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)
