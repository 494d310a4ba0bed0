"""Decides which host runs which worker. This module is pure.

Rules:

- A worker stays where it is as long as its host is alive and has its task. Running workers are therefore never
  disturbed, even when a host returns whose workers have moved.
- A worker whose host is gone moves to the host with the fewest workers per processor core. If no host has its task, it
  waits for one.
- While a live host still reports a worker, no other host gets it, because its old process may not have exited yet.
- A worker that may run only once stays on the host that accepted it. A worker with an invalid id gets no host.
- A host that cannot start anything, for example because its disk is full, reports no tasks and only its running
  workers, so its other workers move.
- A worker that is restarted keeps its host, whose agent never starts it before its old process has exited.
- With ``spread``, that agent takes its host out of the record after the exit. A Transfer cannot do so safely, because
  a report also lacks a worker that has only just started.
- The result depends only on the arguments, so several Transfers reach the same decision.

The caller writes each move conditionally on the record that it has read. After reading that record, it fetches the
previous host's current report from the Portal; see `may_leave`.
"""

import re
from collections import Counter
from collections.abc import Mapping

from clusterkit.portal.scheduler.records import AgentHost, Worker, fault_of_id

_DIGITS = re.compile(r"(\d+)")


def place(workers: Mapping[str, Worker], hosts: Mapping[str, AgentHost]) -> dict[str, str]:
    """Return the new host of each worker that needs one.

    >>> hosts = {"one": AgentHost("a", frozenset({"resize"})), "two": AgentHost("b", frozenset({"resize"}))}
    >>> place({"resize-1": Worker("resize", "one"), "resize-2": Worker("resize", "gone")}, hosts)
    {'resize-2': 'two'}
    """
    loads = Counter(worker.host for worker in workers.values() if not worker.done)
    reported = {worker: name for name, host in hosts.items() for worker in host.workers}
    moves: dict[str, str] = {}
    for name in sorted((name for name, worker in workers.items() if _needs_host(name, worker, hosts)), key=in_order):
        held_by = reported.get(name)
        able = [host for host in hosts if workers[name].task in hosts[host].tasks and held_by in (None, host)]
        if able:
            best = min(able, key=lambda host: ((loads[host] + 1) / hosts[host].cores, host))
            loads[best] += 1
            moves[name] = best
    return moves


def _needs_host(name: str, worker: Worker, hosts: Mapping[str, AgentHost]) -> bool:
    host = hosts.get(worker.host)
    return (host is None or worker.task not in host.tasks) and not (worker.done or worker.once or fault_of_id(name))


def stopped_for_restart(workers: Mapping[str, Worker], hosts: Mapping[str, AgentHost]) -> list[str]:
    """Return the restarting workers that no host reports any more, and which may therefore start again.

    A worker with ``spread`` is left out until its agent has taken the host out of its record.

    >>> workers = {name: Worker("resize", "one", done=True, restart=True) for name in ("resize-1", "resize-2")}
    >>> stopped_for_restart(workers, {"one": AgentHost("a", workers={"resize-1": {"state": "stopping"}})})
    ['resize-2']
    """
    reported = {worker for host in hosts.values() for worker in host.workers}
    leaving = {name for name, worker in workers.items() if worker.spread and worker.host in hosts}
    return [name for name, worker in workers.items() if worker.restart and name not in reported and name not in leaving]


def may_leave(name: str, worker: Worker, host: AgentHost | None) -> bool:
    """Return whether a worker may leave its host, given that host's current report (None if the host is gone).

    >>> may_leave("resize-1", Worker("resize", "one"), AgentHost("a", frozenset({"resize"})))
    False
    """
    return host is None or not (worker.task in host.tasks or name in host.workers)


def in_order(name: str) -> list[tuple[int, str]]:
    """Return a sort key that compares digits as numbers.

    >>> sorted(["resize-10", "resize-9", "mail-1"], key=in_order)
    ['mail-1', 'resize-9', 'resize-10']
    """
    return [(int(part), "") if part.isdecimal() else (0, part) for part in _DIGITS.split(name)]
