"""The configurations of uWSGI in which the background thread is refused. The module imitates that of uWSGI 2.0.23."""

import os
import sys
from types import SimpleNamespace

import pytest

from clusterkit import UsageError
from clusterkit.sync import loop
from clusterkit.sync.servers import check_threads, may_fork_from_c, runs_web_server


@pytest.fixture
def uwsgi(monkeypatch):
    def imitate(*, has_threads=1, master=1, worker=1, processes=4, started=4, options=()):
        module = SimpleNamespace(
            has_threads=has_threads,
            masterpid=lambda: os.getpid() if master == "this process" else master,
            worker_id=lambda: worker,
            numproc=processes,
            workers=lambda: [{"pid": 100 + index if index < started else 0} for index in range(processes)],
            opt=dict.fromkeys(options, True),
        )
        monkeypatch.setitem(sys.modules, "uwsgi", module)

    return imitate


def test_calls_without_uwsgi_threads_are_refused_with_the_option_to_enable(uwsgi, monkeypatch):
    async def nothing():
        pass

    uwsgi(has_threads=0)
    monkeypatch.setattr(loop, "_process", loop._Process())
    for _ in range(2):
        with pytest.raises(UsageError, match="--enable-threads"):
            loop.run(nothing())


@pytest.mark.parametrize(
    "server",
    [
        pytest.param({}, id="a worker"),
        pytest.param({"master": "this process", "worker": 0}, id="the master"),
        pytest.param({"worker": 0}, id="a mule"),
        pytest.param({"master": 0, "worker": 0, "processes": 1}, id="a single process"),
        pytest.param({"master": "this process", "worker": 0, "options": ["py-call-osafterfork"]}, id="fork hooks"),
    ],
)
def test_processes_whose_threads_keep_running_are_accepted(uwsgi, server):
    uwsgi(**server)
    check_threads()
    assert runs_web_server()


@pytest.mark.parametrize(
    ("server", "expected"),
    [
        ({"worker": 0}, True),
        ({"worker": 1, "started": 1}, False),
        ({"worker": 0, "options": ["py-call-uwsgi-fork-hooks"]}, False),
        ({"master": 0, "worker": 1, "started": 1}, True),
        ({"master": 0, "worker": 1, "started": 3}, True),
        ({"master": 0, "worker": 1, "started": 4}, False),
        ({"master": 0, "worker": 2, "started": 2}, False),
        ({"master": 0, "worker": 1, "processes": 1}, False),
    ],
)
def test_only_a_process_that_forks_without_hooks_ends_its_threads_first(uwsgi, server, expected):
    uwsgi(**server)
    assert may_fork_from_c() is expected


def test_another_module_with_that_name_is_not_the_server(monkeypatch):
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace())
    check_threads()
    assert not runs_web_server()
