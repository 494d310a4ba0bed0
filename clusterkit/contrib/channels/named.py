"""Named channels, which any process may read, and their group memberships. Both are kept in a store.

A channel is one key with a list of entries, so one atomic update checks the capacity, and gives a message to exactly one
reader. An entry has a deadline, and either a small message or the name and manifest of a large message's pieces.
"""

from contextlib import suppress
from typing import Any, TypeAlias

from clusterkit.contrib.pieces import PIECE, get_pieces, piece_keys, put_pieces
from clusterkit.errors import MessageTooLarge
from clusterkit.runtime import entropy, wall_time
from clusterkit.services.store.store import Store

Memberships: TypeAlias = dict[str, dict[str, float]]
"""For each group, its named channels with the Unix times at which they leave it."""

_GROUPS = "groups"
_MAX_INLINE = PIECE // 2  # bytes of messages in the list itself, which is rewritten by each update


class _Unchanged(Exception):
    """Ends an update without a write."""


def _unexpired(entries: list[Any] | None) -> list[Any]:
    now = wall_time()
    return [entry for entry in entries or () if entry[0] > now]


async def push(store: Store, channel: str, data: bytes, capacity: int, expiry: float) -> bool:
    """Append a message to a channel. Return False if it is full."""
    body: bytes | list[Any] = data
    if len(data) > _MAX_INLINE // capacity:
        name = entropy(8).hex()
        body = [name, await put_pieces(store, name, data, expiry)]

    def append(stored: list[Any] | None) -> list[Any]:
        if len(entries := _unexpired(stored)) >= capacity:
            raise _Unchanged
        return [*entries, [wall_time() + expiry, body]]

    try:
        await store.update(f"channel/{channel}", append, ttl=expiry)
    except _Unchanged, MessageTooLarge:  # the list itself can be too long, with a capacity of tens of thousands
        if isinstance(body, list):
            await store.delete_many(piece_keys(*body))
        return False
    return True


async def pop(store: Store, channel: str) -> bytes | None:
    """Remove and return the oldest message of a channel, if it has one."""
    body: bytes | list[Any] = b""

    def remove_first(stored: list[Any] | None) -> list[Any]:
        nonlocal body
        if not (entries := _unexpired(stored)):
            raise _Unchanged
        body = entries[0][1]
        return entries[1:]

    with suppress(_Unchanged):
        while True:
            await store.update(f"channel/{channel}", remove_first)
            if isinstance(body, bytes):
                return body
            if (data := await get_pieces(store, *body)) is not None:
                await store.delete_many(piece_keys(*body))
                return data
    return None


async def read_memberships(store: Store) -> Memberships:
    """Return the memberships of all named channels, including those that have just expired."""
    memberships: Memberships = await store.get(_GROUPS, {})
    return memberships


async def set_membership(store: Store, group: str, channel: str, seconds: float) -> None:
    """Make a named channel a member of ``group`` for the next ``seconds``. With 0 seconds, remove the channel."""

    def change(stored: Memberships | None) -> Memberships:
        memberships, now = stored or {}, wall_time()
        memberships.setdefault(group, {})[channel] = now + seconds
        current = {name: {key: end for key, end in ends.items() if end > now} for name, ends in memberships.items()}
        return {name: ends for name, ends in current.items() if ends}

    await store.update(_GROUPS, change)
