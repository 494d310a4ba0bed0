"""Compares packed arguments, whatever the order of their dicts and sets."""

from datetime import datetime
from typing import Any

from msgpack import ExtType, unpackb

from clusterkit.core.values.codecs.zones import timestamp_of


def canonical(value: Any) -> str:
    """Turn a value that msgpack has unpacked into a string. Equal values give the same string."""
    if isinstance(value, ExtType):
        tag, content, *marks = unpackb(value.data)
        if tag == "datetime" and marks and (moment := datetime.fromisoformat(content)).tzinfo:
            return canonical(timestamp_of(moment))  # only the instant counts, as in the digests that are stored
        if tag in ("set", "frozenset"):
            return f"set({','.join(sorted(map(canonical, content)))})"
        if tag == "map":
            return _pairs(zip(*content, strict=True))
        return f"{tag!a}({canonical(content)})"
    if isinstance(value, dict):
        return _pairs(value.items())
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(canonical, value))}]"
    return ascii(int(value) if isinstance(value, float) and value.is_integer() else value)


def _pairs(items: Any) -> str:
    return "{" + ",".join(sorted(f"{canonical(key)}:{canonical(value)}" for key, value in items)) + "}"
