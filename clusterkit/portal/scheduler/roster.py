"""The workers of one host: compares what should run there with what runs, and says what to do. Pure.

A worker is started here only if its record names this host and this run of the agent. The agent writes itself into the
record first, over the version that it has read: so of an agent that returns and a Transfer that moves the worker at this
moment, one succeeds.
"""

import signal
from collections.abc import Mapping
from dataclasses import field, replace
from typing import Any

from clusterkit.core.dataclass import dataclass
from clusterkit.portal.scheduler.lifecycle import Action, Lifecycle
from clusterkit.portal.scheduler.records import Worker
from clusterkit.portal.scheduler.tasks import Task

_UNKNOWN = Task(("?",))  # of a worker whose task is no longer in the file: it is only stopped


@dataclass(frozen=True, slots=True)
class Orders:
    """What the agent must do."""

    start: dict[str, tuple[str, Task]] = field(default_factory=dict)
    """By worker the name and the definition of its task."""
    signals: dict[str, int] = field(default_factory=dict)


class Roster:
    """The workers of ``host``, whose file has these tasks.

    >>> roster = Roster("one", {"resize": Task(("python", "resize.py"))})
    >>> records = {"resize-1": Worker("resize", "one")}
    >>> roster.step(0.0, records, "run 1")
    Orders(start={}, signals={})
    >>> roster.records_to_write(records, "run 1")
    {'resize-1': Worker(task='resize', host='one', agent='run 1', done=False)}
    >>> list(roster.step(0.1, roster.records_to_write(records, "run 1"), "run 1").start)
    ['resize-1']
    """

    def __init__(self, host: str, tasks: Mapping[str, Task]) -> None:
        self.host = host
        self.tasks = tasks
        self._workers: dict[str, Lifecycle] = {}
        self._task_names: dict[str, str] = {}

    def __len__(self) -> int:
        return len(self._workers)

    def adopt(self, name: str, task: str, now: float) -> None:
        """Add a worker whose process runs already."""
        self._add(name, task).started(now)

    def _add(self, name: str, task: str) -> Lifecycle:
        self._task_names[name] = task
        return self._workers.setdefault(name, Lifecycle(self.tasks.get(task, _UNKNOWN)))

    def step(self, now: float, records: Mapping[str, Worker], agent: str) -> Orders:
        """Return what to do, if these are the records of all workers."""
        orders = Orders()
        here = {name: each for name, each in records.items() if self._is_ours(each)}
        for name in here.keys() - self._workers.keys():
            self._add(name, here[name].task)
        for name, worker in list(self._workers.items()):
            if name in here and here[name].agent != agent and worker.state not in ("running", "stopping"):
                # The record is new, and the worker may have been done or failed.
                self._workers[name] = Lifecycle(worker.task)
                continue
            match worker.step(now, wanted=name in here):
                case Action.START:
                    orders.start[name] = self._task_names[name], worker.task
                case Action.TERMINATE:
                    orders.signals[name] = signal.SIGTERM
                case Action.KILL:
                    orders.signals[name] = signal.SIGKILL
            if worker.state == "stopped" and name not in here:
                del self._workers[name], self._task_names[name]
        return orders

    def _is_ours(self, record: Worker) -> bool:
        return record.host == self.host and record.task in self.tasks and not record.done

    def records_to_write(self, records: Mapping[str, Worker], agent: str) -> dict[str, Worker]:
        """Return the records that this agent must change: of workers that it accepts, and of those that are done."""
        changed = {}
        for name, record in records.items():
            if self._is_ours(record):
                worker = self._workers.get(name)
                if record.agent != agent:
                    changed[name] = replace(record, agent=agent)
                elif worker is not None and worker.state == "done":
                    changed[name] = replace(record, done=True)
        return changed

    # -- what happens to the processes

    def started(self, name: str, now: float) -> None:
        """Note that a process runs."""
        self._workers[name].started(now)

    def not_started(self, name: str, now: float, why: str) -> None:
        """Note that a process could not be started."""
        self._workers[name].not_started(now, why)

    def ended(self, name: str, now: float, code: int | None, why: str = "") -> None:
        """Note the end of a process; see `Lifecycle.ended`."""
        self._workers[name].ended(now, code, why)

    # -- reading

    @property
    def due(self) -> float:
        """When `step` has something to do, even if nothing happens until then."""
        return min((each.due for each in self._workers.values()), default=float("inf"))

    @property
    def processes(self) -> set[str]:
        """The workers that have a process."""
        return {name for name, each in self._workers.items() if each.state in ("running", "stopping")}

    def report(self) -> dict[str, dict[str, Any]]:
        """Return what there is to say of each worker that runs or is to run again, as JSON can have it."""
        return {
            name: {"task": self._task_names[name], "state": each.state, "restarts": each.restarts, "why": each.why}
            for name, each in self._workers.items()
            if each.state != "stopped"
        }
