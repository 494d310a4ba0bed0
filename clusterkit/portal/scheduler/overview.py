"""What people and programs see of workers and hosts. Pure."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from clusterkit.portal.scheduler.placement import in_order
from clusterkit.portal.scheduler.records import AgentHost, Worker

_REPORTED = ("pid", "since", "restarts", "why", "cpu", "memory")
_LOAD = ("cpu", "memory", "memory_total")


def describe_workers(workers: Mapping[str, Worker], hosts: Mapping[str, AgentHost]) -> list[dict[str, Any]]:
    """Describe the workers that should run, and those that are still being stopped.

    ``state`` is "starting", "running", "waiting" (for its next try), "failed", "done", "stopping", "lost" (its host is gone), or
    "homeless" (no host can run it).

    >>> describe_workers({"resize-1": Worker("resize")}, {})
    [{'id': 'resize-1', 'taskName': 'resize', 'host': '', 'state': 'homeless'}]
    """
    found = {name: _describe(name, each, hosts) for name, each in workers.items()}
    for host, each in hosts.items():
        for name, report in each.workers.items():
            if name not in found:
                found[name] = _row(name, str(report.get("task", "")), host, "stopping", report)
    return [found[name] for name in sorted(found, key=in_order)]


def _describe(name: str, worker: Worker, hosts: Mapping[str, AgentHost]) -> dict[str, Any]:
    if worker.done:
        return _row(name, worker.task, worker.host, "done")
    if worker.host not in hosts:
        return _row(name, worker.task, worker.host, "lost" if worker.host else "homeless")
    report = hosts[worker.host].workers.get(name)
    if report is None or (report.get("state") == "running" and "pid" not in report):
        return _row(name, worker.task, worker.host, "starting")
    return _row(name, worker.task, worker.host, str(report.get("state", "running")), report)


def _row(name: str, task: str, host: str, state: str, report: Mapping[str, Any] | None = None) -> dict[str, Any]:
    facts = {key: value for key in _REPORTED if (value := (report or {}).get(key)) not in (None, "", 0)}
    return {"id": name, "taskName": task, "host": host, "state": state, **facts}


def describe_hosts(workers: Mapping[str, Worker], hosts: Mapping[str, AgentHost]) -> list[dict[str, Any]]:
    """Describe the hosts with a running agent.

    >>> describe_hosts({"resize-1": Worker("resize", "one")}, {"one": AgentHost("a", frozenset({"resize"}), 2)})
    [{'name': 'one', 'tasks': ['resize'], 'cores': 2, 'workers': 1}]
    """
    counts = Counter(each.host for each in workers.values() if not each.done)
    return [
        {"name": name, "tasks": sorted(host.tasks), "cores": host.cores, "workers": counts[name]}
        | {fact: host.facts[fact] for fact in _LOAD if fact in host.facts}
        for name, host in sorted(hosts.items(), key=lambda item: in_order(item[0]))
    ]
