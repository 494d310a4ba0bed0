"""A value that is sent without its class, or without its factory, arrives as it was sent or is refused."""

from collections import Counter, defaultdict, namedtuple
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from itertools import count
from typing import Any, Literal, NamedTuple, TypedDict

import pytest
from pydantic import create_model

from clusterkit import UnsupportedPayload, message
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.codecs.base import SavedMessage
from clusterkit.core.values.codecs.containers import fits_exactly
from clusterkit.core.values.payload import decode, encode, encode_wide
from clusterkit.core.values.typed import value_type_of
from clusterkit.jobs.running.step_results import Expected, pack_value
from clusterkit.services.store.limits import pack
from tests.unit.values.test_typed_values import crossed, handler


def row(name, *types):
    return NamedTuple(name, [(f"field{index}", kind) for index, kind in enumerate(types)])


Success, Failure = IntEnum("Success", "PAID SENT"), IntEnum("Failure", {"DECLINED": 2, "LOST": 3})
Shipping, Payment = StrEnum("Shipping", "PENDING SENT"), StrEnum("Payment", "PENDING PAID")
Rights = IntFlag("Rights", "READ WRITE")
Deposit, Withdrawal = row("Deposit", int), row("Withdrawal", int)
Opened, Closed = row("Opened", Literal["opened"], int), row("Closed", Literal["closed"], int)
Fee, Refund = row("Fee", Decimal), row("Refund", Decimal)
Place = row("Place", str)


class Paid(TypedDict):
    code: Success
    receipt: str


class Failed(TypedDict):
    code: Failure


class Sum(NamedTuple):
    kind: Literal["sum"]
    parts: "list[Sum | Product | int]"


class Product(NamedTuple):
    kind: Literal["product"]
    parts: "list[Sum | Product | int]"


@dataclass
class Entry:
    event: Deposit | Withdrawal


@pytest.mark.parametrize(
    ("annotation", "value", "path"),
    [
        (Deposit | Withdrawal, Withdrawal(30), ""),
        (Fee | Refund | None, Refund(Decimal(1)), ""),
        (row("Wider", float | None) | Withdrawal, Withdrawal(30), ""),
        (namedtuple("Longer", "a b", defaults=[0]) | Withdrawal, Withdrawal(30), ""),  # noqa: PYI024
        (Deposit | Place, Place(None), ""),
        (Success | Failure, Failure.DECLINED, ""),
        (Rights | Failure, Failure.DECLINED, ""),
        (Success | Rights, Rights.READ, ""),
        (list[int] | tuple[int, ...], (1, 2), ""),
        (tuple[int, int] | list[int], [1, 2], ""),
        (Deposit | list[int], [1], ""),
        (list[Deposit | Withdrawal], [Deposit(1), Withdrawal(2)], "[1]"),
        (list[Deposit] | list[Withdrawal], [Withdrawal(2)], "[0]"),
        (set[Success] | set[Failure], {Failure.DECLINED}, "[0]"),
        (dict[Success, int] | dict[Failure, int], {Failure.DECLINED: 1}, "[2]"),
        (dict[str, Success] | Failed, {"code": Failure.DECLINED}, "['code']"),
        (Entry, Entry(Withdrawal(30)), ".event"),
        (log := create_model("Log", event=Deposit | Withdrawal), log(event=Withdrawal(30)), ".event"),
        (defaultdict[str, int], defaultdict(lambda: 100), ""),
        (defaultdict[str, defaultdict[str, int]], defaultdict(lambda: defaultdict(lambda: 100)), ""),
        (list[defaultdict[str, int] | None], [defaultdict(list, a=1)], "[0]"),
        (defaultdict, defaultdict(int), ""),
    ],
)
def test_a_value_that_would_change_is_refused_with_its_place(annotation, value, path):
    types = handler(annotation)
    ways = {
        "args[0]": lambda: encode((value,), "args", types.arguments),
        "kwargs['named']": lambda: encode({"named": value}, "kwargs", types.named),
        "reply": lambda: encode(value, "reply", types.result),
        "item": lambda: encode_wide(value, "item", types.result),
        "value": lambda: pack(value, kind=value_type_of(annotation)),
    }
    for root, send in [*ways.items()] * 2:  # before and after the codec is built
        with pytest.raises(UnsupportedPayload, match="is sent without its") as caught:
            send()
        assert caught.value.path == root + path


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Deposit | Withdrawal, Deposit(30)),
        (Deposit | Place, Place("Oslo")),
        (Opened | Closed, Closed("closed", 1)),
        (list[Opened] | list[Closed], [Closed("closed", 1)]),
        (Sum | Product, Sum("sum", [Product("product", [2, Sum("sum", [])])])),
        (Paid | Failed, {"code": Failure.DECLINED}),
        (Literal[Success.PAID, Failure.DECLINED], Failure.DECLINED),
        (Success | Failure, Failure.LOST),
        (tuple[int, int] | list[int], [1, 2, 3]),
        (set[int] | frozenset[int], frozenset({1})),
        (set[tuple], {(1, (2, (3,)))}),
        (dict[tuple, int], {(1, (2,)): 3}),
        (set[any_row := row("Row", Any)], {any_row((1, 2))}),
    ],
)
def test_a_value_that_can_be_told_apart_arrives_as_its_class(annotation, value):
    assert repr(crossed(annotation, value)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Shipping | Payment, Payment.PENDING),
        (str | Payment, Payment.PAID),
        (Payment | str, "paid"),
        (int | Success | Failure | None, Failure.DECLINED),
        (bytes | bytearray, bytearray(b"a")),
        (dict[str, int] | Counter[str], Counter("aab")),
        (tuple[int] | Deposit, Deposit(1)),
        (Deposit | Withdrawal, row("Unnamed", int)(1)),
    ],
)
def test_an_equal_value_may_stand_in(annotation, value):
    assert crossed(annotation, value) == value


@pytest.mark.parametrize(
    "annotation",
    [Deposit | None, Deposit | Opened, Success | Payment, list[int] | list[str], Enum("Red", "DARK") | Success | str],
)
def test_a_union_that_cannot_confuse_anything_is_not_checked(annotation):
    result = handler(annotation).result
    assert (result.inner.packs, result.is_ambiguous) == (False, False)


@pytest.mark.parametrize(
    ("annotation", "right", "wrong"),
    [
        (Deposit | Withdrawal, Deposit(1), Withdrawal(1)),
        (Success | Failure, Failure.LOST, Failure.DECLINED),
        (list[int] | tuple[int, ...], [1], (1,)),
    ],
)
def test_the_field_of_a_message_is_checked(annotation, right, wrong):
    kind = message(make_dataclass(f"Holds{type(wrong).__name__}", [("field", annotation)]))
    assert repr(decode(encode(kind(right)))) == repr(kind(right))
    with pytest.raises(UnsupportedPayload, match=r"args\.field: .* without its class"):
        encode(kind(wrong))


def test_a_value_for_a_waiting_job_is_not_judged_by_an_inferred_union():
    value = Deposit(1), Withdrawal(2), Decimal(3)
    assert repr(Expected(tuple[Deposit, Withdrawal, Decimal]).unpack(pack_value(value))) == repr(value)


@pytest.mark.parametrize(
    ("kind", "factory"),
    [(int, lambda: 0), (float, int), (defaultdict[str, list[int]], lambda: defaultdict(list))],
)
def test_a_factory_that_gives_the_same_default_is_accepted(kind, factory):
    sent = defaultdict(factory)
    assert crossed(defaultdict[str, kind], sent)["missing"] == factory()
    assert not sent


def test_a_counter_does_not_pass_for_a_constant_factory():
    with pytest.raises(UnsupportedPayload, match="factory"):
        encode(defaultdict(count().__next__), "reply", handler(defaultdict[str, int]).result)


def test_a_saved_message_fits_its_annotation_before_it_is_built():
    kind = message(make_dataclass("Parcel", [("grams", int)]))
    assert fits_exactly([SavedMessage("Parcel", {"grams": 5})], codec_of(list[kind]))
    assert not fits_exactly([{"grams": 5}], codec_of(list[kind]))
