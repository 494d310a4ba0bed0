"""`-n auto` starts no more workers than a container's CPU quota can keep busy."""

import os

import pytest

from tests.conftest import pytest_xdist_auto_num_workers
from tests.support import cores

VERSION_1 = "5:cpuset:/other\n4:cpu,cpuacct:/docker/a1\n0::/\n"


@pytest.mark.parametrize(
    ("memberships", "files", "workers"),
    [
        (None, {}, 8),
        ("0::/\n", {}, 8),
        ("0::/\n", {"cpu.max": "max 100000"}, 8),
        ("0::/\n", {"cpu.max": "200000 100000"}, 2),
        ("0::/\n", {"cpu.max": "250000 100000"}, 2),
        ("0::/\n", {"cpu.max": "50000 100000"}, 1),
        ("0::/\n", {"cpu.max": "1600000 100000"}, 8),
        ("0::/pod/app\n", {"pod/cpu.max": "150000 50000", "pod/app/cpu.max": "400000 100000"}, 3),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 8),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": "400000", "cpu/cpu.cfs_period_us": "100000"}, 4),
        (VERSION_1, {"cpu/docker/a1/cpu.cfs_quota_us": "300000", "cpu/docker/a1/cpu.cfs_period_us": "100000"}, 3),
    ],
)
def test_the_workers_of_a_machine_with_eight_cores(tmp_path, monkeypatch, memberships, files, workers):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)
    monkeypatch.setattr(cores, "CGROUPS", tmp_path)
    monkeypatch.setattr(cores, "MEMBERSHIPS", tmp_path / "memberships")
    if memberships is not None:
        cores.MEMBERSHIPS.write_text(memberships)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert pytest_xdist_auto_num_workers() == workers
