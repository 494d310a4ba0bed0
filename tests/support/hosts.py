"""Helpers for tests that use network namespaces: skipping them where unsupported, and entering a namespace."""

import os
import shutil
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from clusterkit.testing.namespaces import why_unavailable

PACKAGES = {"ip": "iproute2", "iptables": "iptables"}

_why_unavailable = cache(why_unavailable)


def need_namespaces(**packages):
    """Skip the test if namespaces or a program are missing. Name extra programs as ``program="debian-package"``."""
    missing = {tool: package for tool, package in (PACKAGES | packages).items() if shutil.which(tool) is None}
    if missing:
        reason = f"needs {' and '.join(missing)}: apt-get install {' '.join(sorted(set(missing.values())))}"
    elif (reason := _why_unavailable()) is None:
        return
    pytest.skip(reason)


@contextmanager
def on_host(hosts, name):
    """Move this thread into a host's network namespace. Sockets and processes that it creates inherit the namespace."""
    with Path("/proc/thread-self/ns/net").open() as home, Path("/run/netns", hosts.within(name)[-1]).open() as host:
        _enter(host)
        try:
            yield
        finally:
            _enter(home)


def _enter(namespace):
    os.setns(namespace, os.CLONE_NEWNET)
