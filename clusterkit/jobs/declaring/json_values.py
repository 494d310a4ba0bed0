"""Marks arguments that are JSON from the command line. Only these are converted to their types (`Codec.from_json`).

JSON cannot write a UUID or a dataclass, but values from programs are never converted. A value that is sent to a job is
marked by a flag. Packed arguments are marked by beginning with the longest header that msgpack has for a list or a map.
Our packer never uses that header for so few items, and any reader of msgpack accepts it.
"""

from typing import Any

import msgpack

_LIST_MARK, _MAP_MARK = b"\xdd\0\0", b"\xdf\0\0"
_MAX_MARKED = 0xFFFF  # items


class JsonList(list[Any]):
    """Positional arguments from the command line."""


class JsonDict(dict[str, Any]):
    """Named arguments from the command line."""


def mark_json(packed: bytes) -> bytes:
    """Mark a packed list or map of arguments as JSON."""
    reader = msgpack.Unpacker()
    reader.feed(packed[:5])
    is_map = packed[0] in b"\xde\xdf" or packed[0] >> 4 == 0x8
    count = reader.read_map_header() if is_map else reader.read_array_header()
    if not 0 < count <= _MAX_MARKED:
        return packed
    return (_MAP_MARK if is_map else _LIST_MARK) + int(count).to_bytes(2) + packed[reader.tell() :]


def is_marked(packed: bytes) -> bool:
    """Return whether packed arguments are JSON."""
    return packed.startswith((_LIST_MARK, _MAP_MARK))
