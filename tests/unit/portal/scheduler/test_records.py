"""What the Portal keeps is read again, and what others may write there is ignored."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.portal.scheduler.records import AgentHost, Worker, read_object

TEXT = st.text(max_size=5)
JSON = st.none() | st.booleans() | st.integers() | TEXT | st.lists(TEXT, max_size=2)


@given(st.builds(Worker, st.text(min_size=1), TEXT, TEXT, done=st.booleans()))
def test_a_worker_is_read_as_it_was_packed(worker: Worker) -> None:
    assert Worker.read(worker.pack()) == worker


@given(
    st.builds(
        AgentHost,
        TEXT,
        st.frozensets(TEXT),
        st.integers(1, 256),
        st.dictionaries(TEXT, st.dictionaries(TEXT, JSON, max_size=3), max_size=3),
        st.dictionaries(st.sampled_from(["cpu", "memory"]), JSON),
    )
)
def test_a_host_is_read_as_it_was_packed(host: AgentHost) -> None:
    assert AgentHost.read(host.pack()) == host


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[1]",
        "{}",
        '{"task":""}',
        '{"task":1}',
        '{"task":"a","host":1}',
        '{"task":"a","agent":[]}',
        "[" * 9_999,
    ],
)
def test_what_is_no_worker_is_ignored(text: str) -> None:
    assert Worker.read(text) is None


@pytest.mark.parametrize(
    "text",
    [
        "up",
        '{"tasks":[]}',
        '{"agent":"a","tasks":"b"}',
        '{"agent":"a","tasks":[],"workers":[]}',
        '{"agent":"a","tasks":[],"cores":0}',
        '{"agent":"a","tasks":[],"cores":"2"}',
    ],
)
def test_what_is_no_host_is_ignored(text: str) -> None:
    assert AgentHost.read(text) is None


def test_what_is_wrong_within_a_host_is_left_out() -> None:
    host = AgentHost.read('{"agent":"a","tasks":["b",1],"workers":{"b-1":1,"b-2":{}}}')
    assert host == AgentHost("a", frozenset({"b"}), 1, {"b-2": {}})
    assert read_object("1") == {}
