"""The values of topics as JSON that a browser's ``JSON.parse`` accepts."""

import json
from base64 import b64encode
from datetime import datetime
from math import isfinite
from typing import Any

from clusterkit.wire.payload import decode_plain, encode


def to_json(value: Any) -> str:
    r"""Format any value that a topic accepts. Bytes become Base64, and a number that is not finite becomes null.

    A `clusterkit.message` object is formatted in the plain form that a receiver without its class would get.

    >>> to_json({"mean": float("nan"), "data": b"\xff"})
    '{"mean": null, "data": "/w=="}'
    """
    try:
        return json.dumps(value, allow_nan=False)
    except (TypeError, ValueError):
        return json.dumps(_converted(decode_plain(encode(value, "value"))), allow_nan=False)


def _converted(value: Any) -> Any:
    match value:
        case float():
            return value if isfinite(value) else None
        case bytes() | bytearray():
            return b64encode(value).decode()
        case datetime():
            return value.isoformat()
        case dict():
            return {key: _converted(item) for key, item in value.items()}
        case list() | tuple():
            return [_converted(item) for item in value]
    return value
