"""Store keys of any length, and values that are larger than a store accepts.

A large value is written as pieces under keys of their own, and its owner keeps a `Manifest` in its place. Each piece begins
with the token of its write, so a reader never gets a mixture of two values. A value that may be replaced needs more than
that: see `clusterkit.contrib.django.values`.
"""

from hashlib import sha256
from typing import TypeAlias

from clusterkit.runtime import entropy
from clusterkit.services.store.store import Store

PIECE = 60_000
"""Bytes that fit into a store value or a topic message with the lowest `Config.message_limit`."""

Manifest: TypeAlias = list[int]
"""The token of a write and the number of its pieces."""

_MAX_PLAIN_KEY = 250  # characters, of up to four bytes each
_TOKEN = 7  # bytes


def split(data: bytes) -> list[bytes]:
    """Cut bytes into pieces of at most `PIECE` bytes."""
    return [data[start : start + PIECE] for start in range(0, len(data), PIECE)]


def store_key(key: str) -> str:
    """Return a valid store key for any text: the text itself if possible, and otherwise "#" and its hash.

    >>> store_key("ada"), store_key("a" * 5_000)[:9]
    ('ada', '#c526c622')
    """
    if 0 < len(key) <= _MAX_PLAIN_KEY and key.isprintable() and not key.startswith("#"):
        return key
    return _hashed(key)


def _hashed(key: str) -> str:
    return "#" + sha256(key.encode(errors="surrogatepass")).hexdigest()


def piece_keys(key: str, manifest: Manifest) -> list[str]:
    """Return the keys under which the pieces of a value are stored."""
    start = _hashed(key)
    return [f"{start}/{number}" for number in range(manifest[1])]


async def put_pieces(store: Store, key: str, data: bytes, ttl: float | None) -> Manifest:
    """Write the pieces of a value, and return their `Manifest`, which the caller must store."""
    token, pieces = entropy(_TOKEN), split(data)
    manifest = [int.from_bytes(token), len(pieces)]
    await store.put_many(
        dict(zip(piece_keys(key, manifest), (token + piece for piece in pieces), strict=True)), ttl=ttl
    )
    return manifest


async def get_pieces(store: Store, key: str, manifest: Manifest) -> bytes | None:
    """Return a value; None if any of its pieces has expired or was replaced."""
    token = manifest[0].to_bytes(_TOKEN)
    found = await store.get_many(piece_keys(key, manifest))
    pieces = [piece[_TOKEN:] for piece in found.values() if piece.startswith(token)]
    return b"".join(pieces) if len(pieces) == manifest[1] else None


async def delete_all(store: Store) -> int:
    """Delete every key of a store, and return how many there were."""
    keys = [key async for key, _ in store.items()]
    await store.delete_many(keys)
    return len(keys)
