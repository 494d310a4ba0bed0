"""Compares values strictly, and says what readers without the type get. It follows docs/reference/types.md."""

import dataclasses
from collections import defaultdict
from collections.abc import Sequence
from datetime import date, datetime, time, timedelta
from enum import Enum, Flag
from functools import partial

import msgspec
import numpy as np
from pydantic import BaseModel

from tests.integration.values.matrix.rows import Click, Money, Moved


def shape(value):
    """Describe a value with the class of each part, and with what else `==` ignores: zones, folds and factories."""
    if isinstance(value, BaseModel):
        inside = shape(dict(value))
    elif dataclasses.is_dataclass(value):
        inside = shape({part.name: getattr(value, part.name) for part in dataclasses.fields(value)})
    elif isinstance(value, dict):
        inside = ",".join(sorted(f"{shape(key)}:{shape(part)}" for key, part in value.items()))
        inside += f";{value.default_factory}" if isinstance(value, defaultdict) else ""
    elif isinstance(value, list | tuple | set | frozenset):
        inside = ",".join((list if isinstance(value, Sequence) else sorted)(map(shape, value)))
    elif isinstance(value, datetime | time):
        inside = f"{value.isoformat()},{getattr(value.tzinfo, 'key', None)},{value.tzname()},{value.fold}"
    else:
        return repr(value)
    return f"{type(value).__name__}({inside})"


def same(got, expected):
    assert shape(got) == shape(expected), f"got {shape(got)}, expected {shape(expected)}"


def become(value, other):
    """Give a value the content of another, in place if its class allows that."""
    if isinstance(value, list):
        value[:] = other
    elif isinstance(value, dict):
        value.update(other)
    elif type(value) is type(other) and dataclasses.is_dataclass(value) and not value.__dataclass_params__.frozen:
        vars(value).update(vars(other))
    elif type(value) is type(other) and isinstance(value, BaseModel):
        for name, part in other:
            setattr(value, name, part)
    else:
        return other
    return value


def plain(value, *, http=False, keeps_messages=True):
    """Return the plain form of a value. Over ``http``, datetimes are text, and pydantic formats its models."""
    convert = partial(plain, http=http, keeps_messages=keeps_messages)
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", by_alias=True, fallback=convert) if http else convert(dict(value))
    if isinstance(value, Moved) and keeps_messages and not http:
        return value
    if isinstance(value, datetime) and value.tzinfo and not http:
        return value
    if dataclasses.is_dataclass(value):
        return {part.name: convert(getattr(value, part.name)) for part in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {str(key): convert(part) for key, part in value.items()}
    if isinstance(value, list | tuple | set):
        return [convert(part) for part in value]
    return _plain_single(value)


def _plain_single(value):
    match value:
        case Enum():
            return value.value if isinstance(value, str | int | Flag) else value.name
        case None | str() | int() | float() | bytes():
            return value
        case date() | time():
            return value.isoformat()
        case timedelta():
            return value // timedelta(seconds=1)
        case np.ndarray():
            return value.tolist()
        case Money():
            return value.cents
        case Click():
            return msgspec.to_builtins(value)
    return str(value)
