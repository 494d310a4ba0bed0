"""Converts the arguments of the command line to the types of a handler's or a job's parameters."""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from math import isinf
from typing import Any

from clusterkit.core.values.codecs.base import PLAIN, Codec
from clusterkit.core.values.field_checks import Mismatch, shown
from clusterkit.core.values.signatures import Signature

Read = Callable[[Codec, Any], Any]
_BOOLEANS = {"True": True, "False": False}


class _Number(float):
    """A JSON number whose `str` is its spelling, so that 1.10 becomes ``Decimal("1.10")``."""

    text: str

    def __str__(self) -> str:
        return self.text


def _spelt_number(text: str) -> float:
    """Read a JSON number, whose digits a `Decimal` keeps. Raises `Mismatch` if it is beyond the range of a float."""
    number = _Number(text)
    number.text = text
    if not number or isinf(number):
        exact_number(text)
    return number


def exact_number(text: str) -> float:
    """Read a JSON number with a fraction or an exponent. Raises `Mismatch` if a float would have another value."""
    number = float(text)
    with suppress(ArithmeticError):  # the exponent may be too large even for a Decimal
        if Decimal(text) == Decimal(repr(number)):
            return number
    raise Mismatch(f"the number {text:.60} would become {number!r}: round it, or write it as a string for a Decimal")


def from_json(codec: Codec, value: Any) -> Any:
    """Convert parsed JSON. Raises `Mismatch`."""
    return codec.from_json(value)


def from_text(codec: Codec, text: str, *, is_named: bool) -> Any:
    """Convert JSON text. The text of a named argument stands for itself if it is not JSON of the right type.

    Raises `Mismatch`.
    """
    problem = None
    try:
        return codec.from_json(json.loads(text, parse_float=float if codec is PLAIN else _spelt_number))
    except Mismatch as error:
        problem = error
    except ValueError, RecursionError:
        pass

    for value in (text, _BOOLEANS.get(text, text)) if is_named else ():
        with suppress(Mismatch):
            return codec.from_json(value)
    raise problem or Mismatch(f"{shown(text)} does not have the annotated type")


def convert_arguments(
    signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any], reads: tuple[Read, Read], skipped: int = 0
) -> tuple[list[Any], dict[str, Any], list[str]]:
    """Convert arguments with the ``reads`` for positional and for named ones, and describe those that do not fit.

    An argument that does not fit is returned unchanged. ``args`` begin after the first ``skipped`` parameters.
    """
    problems: list[str] = []

    def convert(name: str, read: Read, codec: Codec, value: Any) -> Any:
        try:
            return read(codec, value)
        except Mismatch as error:
            problems.append(f"argument {name}{error.path}: {error.reason}")
            return value

    positional: Any = signature.arguments.inner
    named: Any = signature.named.inner
    return (
        [
            convert(positional.name_at(index), reads[0], positional.codec_at(index), value)
            for index, value in enumerate(args, skipped)
        ],
        {name: convert(name, reads[1], named.places.get(name, named.rest), value) for name, value in kwargs.items()},
        problems,
    )
