"""The process of the ``clusterkit`` command."""

import signal
import sys
import time

import pytest

from clusterkit.__main__ import repeat_lost_interrupts


class Careless:
    """Drops a Ctrl-C that comes while it is collected, as the locks of imports do."""

    def __del__(self) -> None:
        signal.raise_signal(signal.SIGINT)


def test_a_ctrl_c_that_python_drops_comes_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "unraisablehook", sys.unraisablehook)  # restored at the end
    repeat_lost_interrupts()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            Careless()
            time.sleep(30.0)
    finally:
        signal.signal(signal.SIGINT, before)
