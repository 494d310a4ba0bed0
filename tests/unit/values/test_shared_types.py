"""A type that an annotation reaches by several paths is compiled once."""

from decimal import Decimal
from typing import Annotated, Generic, TypeVar

import pytest
from typing_extensions import TypeAliasType, TypedDict

from clusterkit.core.values.annotations import codec_of, compile_annotation
from clusterkit.core.values.field_checks import Mismatch

T = TypeVar("T")


class Box(TypedDict, Generic[T]):
    content: T


def test_a_generic_class_has_one_codec_for_each_type_argument() -> None:
    first, same, other = codec_of(tuple[Box[list[int]], Box[list[int]], Box[list[str]]]).parts
    assert first is same is not other


def test_a_type_argument_need_not_be_hashable() -> None:
    codec, value = codec_of(Box[list[Annotated[Decimal, []]]]), {"content": [Decimal(1)]}
    assert codec.pack(value)["content"][0].tag == "Decimal"


def test_an_alias_is_checked_at_each_of_its_places() -> None:
    count = TypeAliasType("count", int)
    check = compile_annotation(tuple[count, count]).check(lambda _: False)
    assert check([1, 2]) == (1, 2)
    with pytest.raises(Mismatch):
        check([1, "2"])
