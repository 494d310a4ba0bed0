"""The values that are sent to a job, for its ``run.wait``.

======================================================  ===========================================================
``step/<generation>/sent/<channel>/<n>``                the n-th value of a name, from 1, whose hash is ``channel``
``step/<generation>/sent/<channel>/id/<hash of an id>``  the lowest number that the value with this id can have
======================================================  ===========================================================

A sender writes the first free number, on the condition that it is free, so the values of a name have one order and no
gaps. Values are never changed, and are deleted with the steps. A sender with an id first stores the number at which its
search begins. Every repetition of the call then passes the same numbers, and finds the value if an earlier try has
written it.
"""

from hashlib import sha256
from typing import NamedTuple

from clusterkit.core.values.stored import pack_tree, parse_tree
from clusterkit.errors import Conflict, ValueUnreadable
from clusterkit.runtime import entropy, wall_time
from clusterkit.services.store.store import Store

STEP = "step/"
"""The prefix of all keys that belong to the steps of jobs."""
_FORMAT = 1


class SentValue(NamedTuple):
    """A value that was sent to a job. ``id`` is the id that the sender has given, or else a random id."""

    name: str
    id: str
    at: float
    value: bytes
    is_json: bool = False
    """Whether it is from the command line, and so is converted to the expected type."""
    zoned: bytes = b""
    """If its datetimes have zones: the value with them, for a wait whose type keeps them. ``value`` is then in UTC."""


def address_of(name: str, slot: int) -> str:
    """Return the address, within its job, of the value that was sent under ``name`` with the number ``slot``."""
    return f"{_hashed(name)}/{slot}"


def _hashed(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:24]


class JobInbox:
    """The values of one job. All methods raise the errors of the store."""

    def __init__(self, store: Store, generation: str) -> None:
        self._store = store
        self._prefix = f"{STEP}{generation}/sent/"

    async def read(self, address: str) -> SentValue | None:
        """Return a value; None if it has not been sent yet."""
        match await self._store.get(key := self._prefix + address):
            case None:
                return None
            case [version, str(name), str(sent_id), float(at), bytes(value), *later] if version == _FORMAT:
                return SentValue(name, sent_id, at, value, later[:1] == [True], *later[1:2])
        raise ValueUnreadable(f"the value {key!r:.200} is not in a known format: upgrade clusterkit", key=key)

    async def first_free(self, name: str) -> int:
        """Return the number that the next value of a name would get now. This takes about 2 log n reads."""
        used, free = 0, 1
        while await self.read(address_of(name, free)):
            used, free = free, 2 * free
        while free - used > 1:
            middle = (used + free) // 2
            used, free = (middle, free) if await self.read(address_of(name, middle)) else (used, middle)
        return free

    async def has(self, name: str, sent_id: str) -> bool:
        """Return whether a value was sent with this name and id."""
        slot = await self._store.get(self._id_key(name, sent_id))
        while slot and (sent := await self.read(address_of(name, slot))):
            if sent.id == sent_id:
                return True
            slot += 1
        return False

    async def append(self, name: str, value: bytes, sent_id: str | None, slot: int, *, is_json: bool = False) -> bool:
        """Add a value at the first free number from ``slot`` on, which comes from `first_free`.

        Return False if ``sent_id`` has been used for that name.
        """
        if sent_id is not None:
            try:
                await self._store.put(key := self._id_key(name, sent_id), slot, version="")
            except Conflict:
                slot = await self._store.get(key, slot)
        sent_id = entropy(8).hex() if sent_id is None else sent_id
        in_utc = pack_tree(parse_tree(value))
        while True:
            try:
                sent = SentValue(name, sent_id, wall_time(), in_utc, is_json, b"" if in_utc == value else value)
                await self._store.put(self._prefix + address_of(name, slot), [_FORMAT, *sent], version="")
            except Conflict:
                if (other := await self.read(address_of(name, slot))) is not None and other.id == sent_id:
                    return False
                slot += 1
            else:
                return True

    def _id_key(self, name: str, sent_id: str) -> str:
        return f"{self._prefix}{_hashed(name)}/id/{_hashed(sent_id)}"
