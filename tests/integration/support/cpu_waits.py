"""Measures how long processes waited for a CPU core, so that timing assertions can exclude that time."""

import os
from pathlib import Path

from clusterkit.runtime import now


def cpu_wait_time(*processes: int) -> float:
    """Return the total seconds for which the main threads of these processes were runnable but waited for a core.

    The result is 0 once any of the processes has exited.
    """
    try:
        return sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) for pid in processes) / 1e9
    except OSError:
        return 0.0


def fair_time(*processes: int) -> float:
    """Return the time on a clock that pauses while these processes, or else this one, wait for a core."""
    return now() - cpu_wait_time(*(processes or (os.getpid(),)))
