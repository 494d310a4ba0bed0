"""Refuses a state with far too much text before it is packed, since a copy may not fit in memory. This module is pure.

This runs after each message. Walking a large state would take several times as long as packing it, so it looks at
every field, but only into small containers and objects. Whatever it misses is refused after packing. A value that a
handler sets while a task or an alarm of the same actor is running may also be packed before it is refused.
"""

from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from operator import attrgetter
from typing import Any

from clusterkit.errors import MessageTooLarge
from clusterkit.values.codecs.objects import registered_codec
from clusterkit.values.payload import SLACK
from clusterkit.values.records import DataclassRecord, is_record, record_of

MAX_PARTS = 32
"""How many elements and attributes inside the fields are looked at."""
_NUMBERS = frozenset({int, float, bool, type(None)})
_COLLECTIONS = frozenset({dict, list, tuple, set, frozenset})


def refuse_far_too_large(values: Mapping[str, Any], last: bytes, maximum: int) -> None:
    """Raise `MessageTooLarge` if fields are far above the ``maximum``, and above the ``last`` packed ones too.

    >>> refuse_far_too_large({"pages": ["x" * 2_000_000]}, b"", 1_000)
    Traceback (most recent call last):
    clusterkit.errors.MessageTooLarge: state: at least 2,000,000 bytes when packed; the maximum is 1,000
    """
    # Add up the text and bytes, breadth first: `waiting` grows during the loop. `room` limits the parts it takes.
    size, room, waiting = 0, MAX_PARTS, [*values.values()]
    for value in waiting:
        kind: Any = type(value)
        if kind in _NUMBERS:
            continue
        if kind is str or kind is bytes or kind is bytearray:
            size += len(value)
        elif kind in _COLLECTIONS:
            if (count := len(value)) <= room:
                room -= count
                waiting += value.values() if kind is dict else value
        elif room > 0 and (read := _reader(kind)) is not None:
            try:
                parts = read(value)
            except AttributeError:  # packing reports it, with its path
                continue
            room -= len(parts)
            waiting += parts

    if size > maximum + SLACK and size > len(last):  # a state that was saved under a higher limit can still be read
        raise MessageTooLarge(f"state: at least {size:,} bytes when packed; the maximum is {maximum:,}")


@lru_cache(maxsize=1024)
def _reader(kind: type) -> Callable[[Any], Collection[Any]] | None:
    """Return a function that gives an object's fields, if they are saved as they are."""
    if not is_record(kind) or any(map(registered_codec, kind.__mro__)):  # a registered class may compress them
        return None
    record = record_of(kind)
    if isinstance(record, DataclassRecord) and len(record.names) > 1:
        return attrgetter(*record.names)  # several times as fast
    return lambda value: record.peek(value).values()
