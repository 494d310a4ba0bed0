"""Before uWSGI forks, the system must have ended the threads that Python has joined."""

from types import SimpleNamespace

import pytest

from clusterkit.sync import servers


@pytest.mark.parametrize(("looks_until_gone", "pauses"), [(0, 0), (3, 3), (10_000, 250)])
def test_it_waits_for_an_exiting_thread_but_not_for_ever(looks_until_gone, pauses, monkeypatch):
    slept = []

    def list_threads(_):
        return ["main", "exiting"] if len(slept) < looks_until_gone else ["main"]

    monkeypatch.setattr(servers, "os", SimpleNamespace(listdir=list_threads))
    monkeypatch.setattr(servers, "threading", SimpleNamespace(active_count=lambda: 1))
    monkeypatch.setattr(servers, "time", SimpleNamespace(sleep=slept.append))
    servers.wait_for_exiting_threads()
    assert len(slept) == pauses
