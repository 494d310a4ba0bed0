"""The names that the generated programs of `sent_programs` use. Their classes are defined in this module too."""

# ruff: noqa: F401 - the generated text uses these names

from collections import Counter, OrderedDict, defaultdict
from copy import copy, deepcopy
from dataclasses import dataclass, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
from pydantic import AfterValidator, BaseModel, field_validator, model_validator
from typing_extensions import TypedDict

from clusterkit import message
from tests.integration.releases.value_types import Colour, Level, Mode, Rights, Shape

Size = IntEnum("Size", {"SMALL": 2, "LARGE": 3})  # 2 is also Level.HIGH
Wine = StrEnum("Wine", {"CLARET": "red", "HOCK": "white"})  # "red" is also Colour.RED
ARBITRARY = pydantic.ConfigDict(arbitrary_types_allowed=True)


class Moment(datetime):
    """A subclass that annotations name."""


class Unnamed(datetime):
    """A subclass that no annotation names, so it arrives as a datetime."""


class Deposit(NamedTuple):
    amount: int
    tag: Literal["in"] = "in"


class Withdrawal(NamedTuple):
    amount: int
    tag: Literal["out"] = "out"


class RefusedError(Exception):
    def __init__(self, detail):
        super().__init__("refused")
        self.detail = detail


def is_object(value):
    return is_dataclass(value) or isinstance(value, BaseModel)


def changed(value):
    """Return another value of the same type, and change the mutable parts of the given one. No result is final.

    A changed Decimal or datetime may still be equal, so only a strict comparison notices it.
    """
    if type(value) in (int, str):
        return value + (1 if type(value) is int else "!")
    if type(value) is Decimal:
        return value * Decimal("1.0")
    if isinstance(value, datetime | time):
        return value.replace(fold=1 - value.fold)
    change_in_place(value)
    return value


def change_in_place(value):
    if type(value) is list:
        value[:] = [*map(changed, value), *deepcopy(value[:1])]
    elif isinstance(value, dict):
        for key in value.keys() - {"tag"}:
            value[key] = changed(value[key])
    elif isinstance(value, tuple):
        for part in value:
            changed(part)
    elif type(value) is set and value:
        value.remove(min(value, key=repr))
    elif type(value) is bytearray:
        value.append(0)
    elif type(value) is np.ndarray and value.dtype.kind in "if":
        value += 1
    elif is_object(value):
        object.__setattr__(value, "serial", value.serial + 1)
        object.__setattr__(value, "part", changed(value.part))


def spoil(value):
    """Change every mutable part of a value, as a sender does that uses its objects again."""
    if is_object(value):
        spoil(value.part)
        object.__setattr__(value, "serial", -1)
    elif isinstance(value, list | tuple | dict):
        for part in value.values() if isinstance(value, dict) else value:
            spoil(part)
    elif type(value) is np.ndarray:
        value[...] = np.zeros_like(value)
    if isinstance(value, list | dict | set | bytearray):
        value.clear()
