"""Marks for single cases of a parametrized test, which decide where they run."""

from collections.abc import Collection, Iterable
from typing import Any

import pytest


def long(*values: Any) -> Any:
    """Return a case that only runs with ``-m long``."""
    return pytest.param(*values, marks=pytest.mark.long)


def with_long(cases: Iterable[Any], costly: Collection[Any]) -> list[Any]:
    """Mark a case as ``long`` if it is in ``costly``. For a tuple, its first value is looked up."""
    rows = [case if isinstance(case, tuple) else (case,) for case in cases]
    return [long(*row) if row[0] in costly else pytest.param(*row) for row in rows]


def with_essential(seeds: Iterable[int], quick: Collection[int], essential: Collection[int]) -> list[Any]:
    """Leave the ``quick`` seeds unmarked, let CI run the other ``essential`` ones, and mark the rest as ``long``."""
    later = [pytest.mark.slow, pytest.mark.essential]
    return [
        pytest.param(seed, marks=() if seed in quick else later if seed in essential else pytest.mark.long)
        for seed in seeds
    ]
