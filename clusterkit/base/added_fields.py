"""Lets the pickle of a frozen dataclass with slots open whole after the class has gained fields.

Such a pickle, as in Django's cache, is a list of values without names. So a public class may only gain fields at its
end, with defaults. Python would leave those fields unset.
"""

from dataclasses import MISSING, fields
from typing import Any


def with_added_fields[C: type](cls: C) -> C:
    """Make unpickling give the missing fields their defaults. Put this above ``@dataclass``."""
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(self: Any, state: list[Any]) -> None:
    for position, field in enumerate(fields(self)):
        if position < len(state):
            value = state[position]
        elif field.default_factory is not MISSING:
            value = field.default_factory()
        else:
            value = field.default
        object.__setattr__(self, field.name, value)
