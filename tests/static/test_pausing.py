"""The option ``--pause`` stops and resumes the processes of a test."""

import pytest

from tests.support.pages import ROOT

PROBE = """
import signal, subprocess, sys, threading

def test_both_are_resumed():
    resumed = threading.Event()
    signal.signal(signal.SIGCONT, lambda *_: resumed.set())
    program = "from signal import *; pthread_sigmask(SIG_BLOCK, [SIGCONT]); sigwait([SIGCONT])"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)
    while not resumed.wait(0.05):
        pass
"""


@pytest.mark.slow
def test_a_test_and_its_child_are_paused(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makepyfile(PROBE)
    result = pytester.runpytest_subprocess("-p", "tests.support.pausing", "-p", "no:asyncio", "--pause=1", timeout=200)
    result.assert_outcomes(passed=1)
