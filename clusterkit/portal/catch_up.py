"""Continues a watch after an interruption, without a gap. This module is pure.

After an interruption the whole state is sent again, either by another Portal or because a store has dropped changes.
`CatchUp` remembers what its reader has already seen, and returns only what has changed since. It needs about 100 bytes
per key, whatever the size of the value.
"""

from typing import TypeAlias

from clusterkit.services.store.changes import KeyDeleted, KeyPut, Resynced, StoreEvent, Synced

KeyEvent: TypeAlias = KeyPut | KeyDeleted | Synced


class CatchUp:
    """Filters the events of one watch, so that its reader is not told again about keys that it has already seen.

    >>> known = CatchUp()
    >>> known.take(KeyPut("ada", "1", "7")), known.take(KeyPut("bob", "1", "8")), known.take(Synced())
    ([KeyPut(key='ada', value='1', version='7')], [KeyPut(key='bob', value='1', version='8')], [Synced()])
    >>> known.begin_again()
    >>> known.take(KeyPut("ada", "1", "7")), known.take(Synced())
    ([], [KeyDeleted(key='bob', expired=False)])
    """

    def __init__(self) -> None:
        self._known: dict[str, int] = {}  # a hash of the value and version of each key
        self._unconfirmed: set[str] = set()  # keys that may have been deleted during an interruption
        self._is_synced = False

    def begin_again(self) -> None:
        """Expect the whole state again, followed by `Synced`."""
        self._unconfirmed = set(self._known)

    def take(self, event: StoreEvent) -> list[KeyEvent]:
        """Process an event, and return the events that are new to the reader."""
        match event:
            case KeyPut(key, value, version):
                self._unconfirmed.discard(key)
                # The hash includes the value, because a Portal whose file was replaced reuses versions.
                mark = hash((value, version))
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
