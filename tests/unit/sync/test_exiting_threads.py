"""Before uWSGI forks, the system must have ended the threads that Python has joined, but not those of libraries."""

import _thread
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from clusterkit.sync import loop, servers

MAIN, OF_NUMPY, OURS = 1, 2, 3


@pytest.mark.parametrize(("looks_until_gone", "pauses"), [(0, 0), (3, 3), (10_000, 250)])
def test_it_waits_only_for_an_exiting_thread_and_not_for_ever(looks_until_gone, pauses, monkeypatch):
    slept, listed = [], [SimpleNamespace(native_id=MAIN), SimpleNamespace(native_id=OURS)]

    def list_threads(_):
        return map(str, [MAIN, OF_NUMPY, OURS] if len(slept) < looks_until_gone else [MAIN, OF_NUMPY])

    monkeypatch.setattr(servers, "os", SimpleNamespace(listdir=list_threads))
    monkeypatch.setattr(servers, "threading", SimpleNamespace(enumerate=lambda: listed))
    monkeypatch.setattr(servers, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr(loop, "threading", SimpleNamespace(enumerate=list))
    monkeypatch.setattr(loop, "may_fork_from_c", lambda: True)
    loop._Process.end_threads(Mock(stop=listed.pop))
    assert len(slept) == pauses


def test_a_real_thread_is_unknown_only_if_python_does_not_list_it():
    ids, meeting = [], threading.Barrier(2, timeout=60)

    def as_in_a_library():
        ids.append(threading.get_native_id())
        meeting.wait()
        meeting.wait()

    _thread.start_new_thread(as_in_a_library, ())
    meeting.wait()
    unknown = servers.unknown_threads()
    meeting.wait()
    assert threading.get_native_id() not in unknown
    assert (ids[0] in unknown) is Path("/proc/self/task").exists()
