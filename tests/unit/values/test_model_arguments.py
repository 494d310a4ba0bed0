"""A pydantic model with a field that its receiver lacks, and objects of a class that was redefined."""

from dataclasses import dataclass, make_dataclass
from enum import Enum
from typing import Any

import pytest
from pydantic import create_model, model_validator

from clusterkit import UnsupportedPayload, message
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.values.signatures import LazyCodec


def item(**more: Any) -> Any:
    return create_model("Item", __module__="shop", name=(str, ""), **more)


def codec(hint: Any, **options: Any) -> LazyCodec:
    return LazyCodec(lambda: codec_of(hint), **options)


NEW = item(count=(int | None, 1))


def received(value: Any, model: Any, **options: Any) -> Any:
    return decode(encode([value], "args", codec(list[NEW])), "args", codec(list[model], **options))[0]


@pytest.mark.parametrize("count", [3, 1, None])
def test_an_argument_that_would_lose_a_set_field_is_refused(count: int | None) -> None:
    with pytest.raises(PayloadError, match=r"args\[0\].*'count'"):
        received(NEW(count=count), item())


def test_an_unset_field_a_declared_choice_and_a_result_pass() -> None:
    assert received(NEW(name="fig"), item()).name == "fig"
    assert received(NEW(name="fig", count=3), item(__config__={"extra": "ignore"})).model_dump() == {"name": "fig"}
    assert received(NEW(count=3), item(__config__={"extra": "allow"})).count == 3
    assert received(NEW(name="fig", count=3), item(), is_result=True).name == "fig"


@pytest.mark.parametrize("default", [0, ...])
def test_a_field_that_a_validator_converts_is_not_lost(default: Any) -> None:
    renamed = model_validator(mode="before")(
        lambda values: values | {"amount": values["count"]} if "count" in values else values
    )
    assert received(NEW(count=3), item(amount=(int, default), __validators__={"renamed": renamed})).amount == 3


def test_an_unknown_field_is_refused_if_nothing_shows_that_a_validator_uses_it() -> None:
    class Grid:
        def __ne__(self, other: object) -> bool:
            raise ValueError("ambiguous")

    gridded = model_validator(mode="before")(lambda values: values | {"grid": Grid()})
    for model in (item(amount=(int, ...)), item(grid=(Any, None), __validators__={"gridded": gridded})):
        with pytest.raises(PayloadError, match="'count'"):
            received(NEW(count=3), model)


def test_a_model_inside_a_message_is_refused_only_as_an_argument() -> None:
    @message(name="test.model_arguments.Batch")
    @dataclass
    class Batch:
        orders: list[Any]

    def order(model: Any) -> Any:
        return message(name="test.model_arguments.Order")(make_dataclass("Order", [("item", model)]))

    packed = encode([Batch([order(NEW)(NEW(name="fig", count=3))])])
    order(item())
    assert decode(packed)[0].orders[0].item.name == "fig"
    with pytest.raises(PayloadError, match="'count'"):
        decode(packed, "args", codec(Any))


@pytest.mark.parametrize("define", [item, lambda: make_dataclass("Item", []), lambda: Enum("Size", ["S"])])
def test_an_object_of_another_definition_is_refused_with_that_reason(define: Any) -> None:
    new = define()
    with pytest.raises(UnsupportedPayload, match="was redefined"):
        encode([new["S"] if issubclass(new, Enum) else new()], "args", codec(list[define() | None]))
