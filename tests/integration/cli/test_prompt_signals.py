"""A signal may arrive while the line editor changes the mode of the terminal."""

import os
import pty
import signal
import sys
import termios

import pytest

from tests.integration.support.terminals import TIMEOUT, environment
from tests.support import forked

PROGRAM = """
import itertools, logging, signal, sys, termios
from clusterkit.__main__ import main

moments, chosen, set_mode = itertools.count(), int(sys.argv.pop()), termios.tcsetattr

def pass_moment():
    moment = next(moments)
    if moment == 0:
        logging.getLogger("clusterkit").warning("a notice, for which the editor leaves raw mode and enters it again")
    if moment == chosen:
        signal.raise_signal(signal.SIGTERM)

def tcsetattr(*arguments):
    pass_moment()
    set_mode(*arguments)
    pass_moment()

termios.tcsetattr = tcsetattr
main()
"""


# The moments are before and after each change. A dumb terminal gets another editor, which changes the mode once.
@pytest.mark.parametrize(("kind", "moment"), [*(("xterm", moment) for moment in range(6)), ("dumb", 1)])
def test_the_prompt_exits_and_restores_the_terminal(tmp_path, kind, moment):
    ours, theirs = pty.openpty()
    try:
        before = termios.tcgetattr(theirs)
        done = forked.run(
            [sys.executable, "-c", PROGRAM, "shell", str(moment)],
            env=environment(tmp_path, None, TERM=kind, PROMPT_TOOLKIT_NO_CPR="1"),  # this terminal answers no queries
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            timeout=TIMEOUT,
        )
        assert done.returncode == 128 + signal.SIGTERM
        assert termios.tcgetattr(theirs) == before
        assert b"Traceback" not in os.read(ours, 65536)
    finally:
        os.close(ours)
        os.close(theirs)
