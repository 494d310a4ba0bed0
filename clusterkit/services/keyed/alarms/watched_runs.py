"""Finds out whether an alarm kills its process, as by using too much memory. Such a run cannot report its failure.

Rules:

- A run is *watched* if its alarm was due before the holders last changed, because the holder that went away may have
  been running it. `Alarm.is_running` is saved before a watched run begins. An alarm that is on time needs no write.
- An alarm that is loaded with that mark has *lost* a run. That counts as a failure, and all its later runs are watched.
- The first loss proves nothing, since the alarm may only have shared a process with the culprit. So each later run is
  the only watched run of its node, in all classes, and an alarm is given up only after it has lost such a run.

An alarm that cannot begin yet stays due, and the clock wakes its key again.
"""

from weakref import WeakKeyDictionary

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.runtime import now
from clusterkit.services.keyed.model.snapshot import Alarm

_LONGEST_RUN = 300.0  # seconds after which a run no longer blocks other runs, because its handler may hang

_RUNS: WeakKeyDictionary[Kernel, dict[object, tuple[Alarm, float]]] = WeakKeyDictionary()  # the alarm and start time


def begin_run(kernel: Kernel, runner: object, alarm: Alarm) -> bool:
    """Record a watched run and return True, or return False if it has to wait for others."""
    runs = _RUNS.setdefault(kernel, {})
    if any((alarm.losses or other.losses) and now() < began + _LONGEST_RUN for other, began in runs.values()):
        return False
    runs[runner] = alarm, now()
    return True


def end_run(kernel: Kernel, runner: object) -> None:
    """Note that the outcome of a watched run is saved."""
    del _RUNS[kernel][runner]
