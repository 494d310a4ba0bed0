"""Finds the sets among the values that a job with steps gets.

Steps of one name and the results of ``run.map`` are matched by position, and a set has another order in each process.
"""

from enum import Enum
from itertools import islice
from typing import Any

from clusterkit.values.stored import field_names

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_MAX_PARTS, _MAX_VALUES = 100, 1_000  # that are looked at in one container, and in all; large results are uniform


def has_set(value: Any) -> bool:
    """Return whether a value is a set, or has one in its containers, dataclasses and models."""
    values = [value]
    for part in islice(values, _MAX_VALUES):
        if isinstance(part, set | frozenset):
            return True
        if type(part) not in _SCALARS and len(values) < _MAX_VALUES:
            values += (inner for inner in islice(_parts_of(part), _MAX_PARTS) if type(inner) not in _SCALARS)
    return False


def _parts_of(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return value.values()
    return () if isinstance(value, Enum) else (getattr(value, name, None) for name in field_names(type(value)))


def set_warning(job: str, source: str, verb: str) -> str:
    """Return the warning for a set. ``source`` says where it came from, and ``verb`` is "pass", "return" or "send"."""
    return (
        f"job {job} has steps and gets a set {source}. The order of a set differs between processes, so a loop over it"
        f" may repeat some items and skip others when the job is resumed: {verb} a list instead, as from sorted(items),"
        " and annotate it as a list"
    )
