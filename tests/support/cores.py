"""The number of cores that this process can keep busy, which in a container is fewer than the machine has."""

import os
from contextlib import suppress
from math import inf
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
MEMBERSHIPS = Path("/proc/self/cgroup")


def usable_cores() -> int:
    """Return the cores that the process may run on, or the whole cores of its smallest CPU quota, but at least one."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, int(min([cores, *map(_quota_of, _own_groups())])))


def _own_groups() -> list[Path]:
    """Return the process's control groups and their parents. A container sees its own group as the top one."""
    groups = []
    with suppress(OSError):
        for line in MEMBERSHIPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                top, group = CGROUPS / "cpu" if controllers else CGROUPS, Path(path.lstrip("/"))
                groups += [top / each for each in (group, *group.parents)]
    return groups


def _quota_of(group: Path) -> float:
    for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):  # versions 2 and 1 of control groups
        with suppress(OSError):
            quota, period = " ".join((group / name).read_text() for name in names).split()
            return inf if quota in ("max", "-1") else int(quota) / int(period)
    return inf
