"""The parameters of handlers are read without evaluating annotations."""

import functools
from typing import Any

import pytest

from clusterkit.core.actors import parameters


def handler(self: Any, data: Later, /, frm: Later = None, *rest: Later, key: Later = None) -> Later:  # type: ignore[name-defined]  # noqa: F821
    """A handler whose annotations name an undefined class."""


def test_positional_parameters_are_counted() -> None:
    @functools.wraps(handler)
    def wrapped(*args: Any, **kwargs: Any) -> Any: ...

    assert (parameters.positional(handler), parameters.positional(wrapped)) == (3, 3)


@pytest.mark.parametrize(
    ("args", "kwargs", "fit"),
    [((1, 2), {}, True), ((1, 2, 3, 4), {"key": 5}, True), ((1,), {}, False), ((1, 2), {"other": 3}, False)],
)
def test_fits_checks_arguments_against_the_signature(args: Any, kwargs: Any, fit: bool) -> None:
    assert parameters.fits(handler, args, kwargs) is fit
