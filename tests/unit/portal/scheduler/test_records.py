"""The Portal's records survive packing and reading, and invalid records are ignored."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.portal.scheduler.records import AgentHost, Worker, fault_of_id, read_object

TEXT = st.text(max_size=5)
JSON = st.none() | st.booleans() | st.integers() | TEXT | st.lists(TEXT, max_size=2)


@given(st.builds(Worker, st.text(min_size=1, max_size=64), TEXT, TEXT, st.booleans(), TEXT, st.booleans()))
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
        r'{"task":"\ud800"}',
        '{"task":"a","host":"%s"}' % ("h" * 1_019),
    ],
)
def test_invalid_worker_record_is_ignored(text: str) -> None:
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
def test_invalid_host_record_is_ignored(text: str) -> None:
    assert AgentHost.read(text) is None


def test_invalid_parts_of_a_host_record_are_omitted() -> None:
    host = AgentHost.read('{"agent":"a","tasks":["b",1],"workers":{"b-1":1,"b-2":{}}}')
    assert host == AgentHost("a", frozenset({"b"}), 1, {"b-2": {}})
    assert read_object("1") == {}


@pytest.mark.parametrize("name", ["", "a/b", "a\0", "a\x1b[2J", "\ud800", "ä" * 125])
def test_invalid_id_is_reported_with_a_reason(name: str) -> None:
    assert fault_of_id(name).startswith("invalid id")


@pytest.mark.stored
def test_stored_records_of_workers_are_read() -> None:
    assert Worker.read('{"task":"a","host":"one","agent":"5f","done":true}') == Worker("a", "one", "5f", done=True)
    failed = '{"task":"a","host":"one","agent":"5f","done":true,"failure":"exit code 1","once":true}'
    assert Worker.read(failed) == Worker("a", "one", "5f", done=True, failure="exit code 1", once=True)
