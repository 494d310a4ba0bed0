"""Checks JSON against the *shape* of a type, so that a member without that type can refuse JSON that cannot fit.

A shape (`Codec.json_shape`) never refuses what `Codec.from_json` accepts. It may accept more, since validators and
constraints are the program's code. A shape is None, which accepts anything, or one of these lists:

==========================================  ================================================================
``["is", names]``                           a value of one of these types of Python
``["one of", values]``                      one of these values
``["as", name]``                            whatever converts to that class of the standard library
``["numeric"]``                             whatever `float` accepts
``["any of", shapes]``                      a value with one of these shapes
``["list", shape]``, ``["map", shape]``     a list or an object, with the shape of its values
``["tuple", shapes]``                       a list with one value for each shape
``["object", shapes, required, is_closed]``  an object with these shapes by key. If closed, it has no others
==========================================  ================================================================

Any other list accepts anything, so later releases may add kinds of shapes.
"""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID  # noqa: TID251 - only the class

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.codecs.base import JsonShape, convert_at
from clusterkit.core.values.field_checks import Mismatch, first_fit, shown

_STANDARD: dict[str, type] = {kind.__name__: kind for kind in (UUID, Decimal, date, datetime, time, timedelta)}


def check_shape(value: Any, shape: JsonShape) -> None:
    """Raise `Mismatch` unless a JSON value fits a shape."""
    expected = ""
    match shape:
        case ["is", names] if type(value).__name__ not in names:
            expected = "null" if names[0] == "NoneType" else names[0]
        case ["one of", values] if value not in values:
            expected = f"one of {', '.join(map(repr, values)):.200}"
        case ["as", name] if name in _STANDARD:
            codec_of(_STANDARD[name]).from_json(value)
        case ["numeric"] if not _is_numeric(value):
            expected = "a number"
        case ["any of", shapes]:
            first_fit(shapes, lambda member: check_shape(value, member))
        # Check the container itself first, and then its parts.
        case ["list" | "tuple", _] if type(value) is not list:
            expected = "a list"
        case ["map" | "object", *_] if type(value) is not dict:
            expected = "an object"
        case ["tuple", shapes] if len(value) != len(shapes):
            expected = f"a list of {len(shapes)} values"
        case ["list" | "map" | "tuple" | "object", *_]:
            _check_parts(value, shape)
    if expected:
        raise Mismatch(f"expected {expected}, got {value!r:.60}")


def _is_numeric(value: Any) -> bool:
    try:
        float(value)
    except TypeError, ValueError:
        return False
    return True


def _check_parts(value: Any, shape: list[Any]) -> None:
    kind, inner = shape[:2]
    if kind == "object":
        if missing := [name for name in shape[2] if name not in value]:
            raise Mismatch(f"the field {shown(missing[0])} is missing")
        if shape[3] and (unknown := [name for name in value if name not in inner]):
            raise Mismatch(f"there is no field {shown(unknown[0])}")
    for place, part in value.items() if type(value) is dict else enumerate(value):
        own = inner.get(place) if kind == "object" else inner[place] if kind == "tuple" else inner
        convert_at(place, lambda item, own=own: check_shape(item, own), part)  # type: ignore[misc]
