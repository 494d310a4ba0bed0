"""Continues a watch after a break, without a gap. Pure.

After a break the whole state comes again: from another Portal, or because a store has lost changes. `CatchUp` remembers what
its reader has, and returns only what has changed in the meantime. It takes some 100 bytes for each key, whatever its value.
"""

from typing import TypeAlias

from clusterkit.store.changes import KeyDeleted, KeyPut, Resynced, StoreEvent, Synced

KeyEvent: TypeAlias = KeyPut | KeyDeleted | Synced


class CatchUp:
    """What the reader of one watch knows.

    >>> known = CatchUp()
    >>> known.take(KeyPut("ada", "1", "7")), known.take(KeyPut("bob", "1", "8")), known.take(Synced())
    ([KeyPut(key='ada', value='1', version='7')], [KeyPut(key='bob', value='1', version='8')], [Synced()])
    >>> known.begin_again()
    >>> known.take(KeyPut("ada", "1", "7")), known.take(Synced())
    ([], [KeyDeleted(key='bob', expired=False)])
    """

    def __init__(self) -> None:
        self._known: dict[str, int] = {}  # a hash of the value and version of each key
        self._unconfirmed: set[str] = set()  # keys that may have been deleted in a break
        self._is_synced = False

    def begin_again(self) -> None:
        """Expect the whole state again, and `Synced` behind it."""
        self._unconfirmed = set(self._known)

    def take(self, event: StoreEvent) -> list[KeyEvent]:
        """Take an event, and return what the reader does not know yet."""
        match event:
            case KeyPut(key, value, version):
                self._unconfirmed.discard(key)
                mark = hash((value, version))  # also the value: a Portal whose file was replaced gives versions again
                if self._known.get(key) == mark:
                    return []
                self._known[key] = mark
                return [event]
            case KeyDeleted(key):
                self._unconfirmed.discard(key)
                return [event] if self._known.pop(key, None) is not None else []
            case Resynced():
                self.begin_again()
                return []
            case _:  # `Synced`
                return self._end_state()

    def _end_state(self) -> list[KeyEvent]:
        events: list[KeyEvent] = [KeyDeleted(key) for key in sorted(self._unconfirmed)]
        for key in self._unconfirmed:
            del self._known[key]
        self._unconfirmed.clear()
        if not self._is_synced:
            self._is_synced = True
            events.append(Synced())
        return events
