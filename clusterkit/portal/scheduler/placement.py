"""Which host runs which worker. Pure.

Rules:

- A worker stays where it is while its host lives and has its task. So nothing that runs is disturbed, also when a host
  returns whose workers have moved.
- A worker whose host is gone moves to the host with the fewest workers for each processor core. If no host has its task, it
  waits for its own or another one.
- While a live host still reports a worker, no other one gets it: its former process may not have ended yet.
- A worker that may run only once stays on the host that has accepted it. A worker with an invalid id gets no host.
- A host that can start nothing, as with a full disk, reports no tasks, and only the workers that run. So the others move.
- The result depends on the arguments alone, so that several Transfers want the same.

The caller writes each move only over the record that it has read, and after that asks the Portal for the present report of the
former host: `may_leave`.
"""

import re
from collections import Counter
from collections.abc import Mapping

from clusterkit.portal.scheduler.records import AgentHost, Worker, fault_of_id

_DIGITS = re.compile(r"(\d+)")


def place(workers: Mapping[str, Worker], hosts: Mapping[str, AgentHost]) -> dict[str, str]:
    """Return the hosts of the workers that need another one, by worker.

    >>> hosts = {"one": AgentHost("a", frozenset({"resize"})), "two": AgentHost("b", frozenset({"resize"}))}
    >>> place({"resize-1": Worker("resize", "one"), "resize-2": Worker("resize", "gone")}, hosts)
    {'resize-2': 'two'}
    """
    loads = Counter(each.host for each in workers.values() if not each.done)
    reported = {worker: name for name, host in hosts.items() for worker in host.workers}
    moves: dict[str, str] = {}
    for name in sorted((name for name, each in workers.items() if _needs_host(name, each, hosts)), key=in_order):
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


def may_leave(name: str, worker: Worker, host: AgentHost | None) -> bool:
    """Return whether a worker may leave its host, of which this is the present report; None for a host that is gone.

    >>> may_leave("resize-1", Worker("resize", "one"), AgentHost("a", frozenset({"resize"})))
    False
    """
    return host is None or not (worker.task in host.tasks or name in host.workers)


def in_order(name: str) -> list[tuple[int, str]]:
    """Return a sort key that takes numbers as numbers.

    >>> sorted(["resize-10", "resize-9", "mail-1"], key=in_order)
    ['mail-1', 'resize-9', 'resize-10']
    """
    return [(int(part), "") if part.isdecimal() else (0, part) for part in _DIGITS.split(name)]
