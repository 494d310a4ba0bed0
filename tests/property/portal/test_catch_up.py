"""A reader that resumes after any number of interruptions matches the store and gets no event twice."""

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.portal.catch_up import CatchUp
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Resynced, StoreEvent, Synced

writes = st.tuples(st.sampled_from("abc"), st.none() | st.sampled_from("xy"))
State = dict[str, tuple[str, str]]  # value and version of each key


class Reader:
    """The state that a reader builds from events."""

    def __init__(self) -> None:
        self.known = CatchUp()
        self.view: State = {}
        self.synced = 0

    def take(self, event: StoreEvent) -> None:
        for change in self.known.take(event):
            match change:
                case KeyPut(key, value, version):
                    assert self.view.get(key) != (value, version)
                    self.view[key] = value, version
                case KeyDeleted(key):
                    del self.view[key]
                case Synced():
                    self.synced += 1

    def read(self, store: State) -> None:
        for key, (value, version) in sorted(store.items()):
            self.take(KeyPut(key, value, version))
        self.take(Synced())
        assert self.view == store


@given(st.lists(writes | st.sampled_from(["missing", "lost", "resynced"]), max_size=30))
def test_a_reconnecting_reader_converges_to_the_state_of_the_store(steps: list[tuple[str, str | None] | str]) -> None:
    store: State = {}
    reader, is_missing = Reader(), False
    reader.read(store)
    for number, step in enumerate([*steps, "lost"]):
        if isinstance(step, tuple):
            key, value = step
            change = KeyDeleted(key) if value is None else KeyPut(key, value, str(number))
            store.pop(key, None)
            if value is not None:
                store[key] = value, str(number)
            if not is_missing:
                reader.take(change)
                assert reader.view == store
        elif step == "missing":
            is_missing = True  # the connection is lost, and the reader does not know it yet
        else:
            if step == "lost":
                reader.known.begin_again()
            else:
                reader.take(Resynced())
            is_missing = False
            reader.read(store)
    assert reader.synced == 1
