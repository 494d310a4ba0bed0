"""How annotations are matched to arguments, across generics, inheritance and decorators."""

import functools
from collections.abc import AsyncIterator, Callable
from datetime import date
from decimal import Decimal
from typing import Any, Generic, Literal, TypedDict, TypeVar, Unpack

import numpy as np
import pytest

from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.signatures import LazyCodec, Signature, function_signature, method_signature, signature_of
from clusterkit.errors import UnsupportedPayload

DAY, PI = date(2026, 1, 2), Decimal("3.1")
K = TypeVar("K")
V = TypeVar("V")
B = TypeVar("B", bound=date)


class Options(TypedDict, total=False):
    until: date


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def around(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return around


class Store(Generic[K, V]):
    async def put(self, key: K, value: V, *more: V, until: date | None = None, **tags: Decimal) -> dict[K, V]:
        raise NotImplementedError

    async def find(self, **options: Unpack[Options]) -> "list[Prices]": ...  # type: ignore[empty-body]

    @logged
    async def count(self, day: date, /, *, price: Decimal) -> B: ...  # type: ignore[empty-body]

    async def bare(self, value, other=None): ...  # type: ignore[no-untyped-def]


class Prices(Store[str, Decimal]):
    async def put(self, key, value, *more, until: Decimal | None = None, **tags):  # type: ignore[no-untyped-def, override]
        """A parameter without an annotation inherits that of the overridden method."""


def goes(codec: LazyCodec, value: Any) -> bool:
    """Whether the codec accepts the value. An accepted value must arrive unchanged."""
    root = "reply" if codec.is_result else "args"
    try:
        arrived = decode(encode(value, root, codec), root, codec)
    except UnsupportedPayload:
        return False
    assert arrived == value
    return True


def test_each_argument_has_its_annotation() -> None:
    put = method_signature(Prices, "put")
    assert goes(put.arguments, ["a", PI, PI, PI])
    assert not goes(put.arguments, ["a", DAY])
    assert not goes(put.arguments, ["a", PI, DAY])
    assert goes(put.named, {"key": "a", "value": PI, "until": PI, "tax": PI})
    assert not goes(put.named, {"until": DAY})
    assert not goes(put.named, {"tax": DAY})
    assert goes(put.result, {"a": PI})


def test_named_arguments_may_be_those_of_a_typed_dict() -> None:
    find = method_signature(Store, "find")
    assert goes(find.named, {"until": DAY})
    assert not goes(find.named, {"until": PI})


def test_a_wrapped_method_has_the_annotations_of_its_own() -> None:
    count = method_signature(Prices, "count")
    assert goes(count.arguments, [DAY])
    assert goes(count.named, {"price": PI})
    assert goes(count.result, DAY)


def test_without_annotations_nothing_converts() -> None:
    for signature in (method_signature(Store, "bare"), signature_of(Store.bare)):
        for codec in (signature.arguments, signature.named, signature.result):
            assert not codec.packs
            assert not codec.unpacks
        assert not goes(signature.arguments, [DAY])
    with pytest.raises(AttributeError):
        signature.arguments.other  # type: ignore[attr-defined]  # noqa: B018


def test_signature_without_a_class_leaves_type_variables_unresolved() -> None:
    put = signature_of(Store.put)
    assert goes(put.named, {"until": DAY})
    assert not goes(put.arguments, ["a", DAY])


def test_annotations_resolve_names_from_the_enclosing_function() -> None:
    class Local:
        pass

    def later() -> Any:
        return unset  # noqa: F821 - deleted below

    class Server:
        async def get(self, given: "Local", day: "date", gone: "missing.name") -> "date | None":  # type: ignore[name-defined]  # noqa: F821
            return [Local, later, unset]  # type: ignore[return-value]  # noqa: F821

    unset = 1
    del unset
    get = method_signature(Server, "get")
    assert goes(get.arguments, [1, DAY, 2])
    assert not goes(get.arguments, [1, 2, DAY])
    assert goes(get.result, DAY)


def test_numpy_numbers_arrive_as_the_annotated_python_types() -> None:
    def method(self: Any, count: int, share: float, rows: list[list[float]]) -> int: ...  # type: ignore[empty-body]

    signature: Signature = signature_of(method)
    sent = encode((np.int64(5), np.float32(0.5), np.eye(2)), "args", signature.arguments)
    arrived = decode(sent, "args", signature.arguments)
    assert arrived == [5, 0.5, [[1, 0], [0, 1]]]
    assert [type(each) for each in arrived] == [int, float, list]
    assert encode(np.int8(5), "reply", signature.result) == encode(5)


def test_type_variables_resolve_to_the_arguments_of_the_subclass() -> None:
    class Pair(Store[K, list[V]]):
        async def one(self, key: K) -> V: ...  # type: ignore[empty-body]

    class Last(Pair[date, Decimal]):
        pass

    assert goes(method_signature(Last, "put").arguments, [DAY, [PI]])
    assert goes(method_signature(Last, "one").result, PI)
    assert not goes(method_signature(Last, "one").result, DAY)


def test_the_first_parameter_of_a_plain_function_is_an_argument():
    def function(day: date, price: Decimal) -> None: ...

    codec = function_signature(function).arguments
    assert decode(encode([DAY, PI], codec=codec), codec=codec) == [DAY, PI]


def test_the_results_of_a_stream_have_the_type_of_its_items() -> None:
    async def days() -> AsyncIterator[date]:
        yield DAY

    assert goes(function_signature(days).result, DAY)
    assert not goes(function_signature(days).result, PI)


def test_a_literal_does_not_restrict_other_annotations_of_its_type() -> None:
    def plan(fixed: Literal[DAY], free: date) -> None: ...  # type: ignore[valid-type]

    arguments = function_signature(plan).arguments
    assert goes(arguments, [DAY, date(2027, 3, 4)])
    assert arguments.inner.parts[1].literals == ()
