"""The advice for a value that cannot be sent fits the place where it was given."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Generic, TypeVar

import pytest
from pydantic import BaseModel

from clusterkit import GenServer, UnsupportedPayload, message
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.values.signatures import function_signature, method_signature
from clusterkit.services.store.limits import pack

if TYPE_CHECKING:
    from uuid import UUID

T = TypeVar("T")
ID = uuid.UUID(int=1)
NEED_TYPES = [ID, {1: 2}, datetime(2020, 1, 1), {1}]  # noqa: DTZ001


@dataclass
class Parcel:
    order: UUID
    note: object = None


@message
@dataclass
class Start:
    factory: object


def ship(bare, order: UUID, parcel: Parcel, *rest: UUID, by: list[UUID], **more: UUID) -> UUID: ...


class Depot:
    def take(self, order: UUID, bare): ...


class Branch(Depot):
    def take(self, order, bare): ...


SHIP, TAKE = function_signature(ship), method_signature(Branch, "take")


def refusal(value, root, codec):
    with pytest.raises(UnsupportedPayload) as raised:
        encode(value, root, codec)
    return str(raised.value)


@pytest.mark.parametrize(
    ("value", "root", "codec", "annotation"),
    [
        *(((1, value), "args", SHIP.arguments, "order: UUID` of ship") for value in NEED_TYPES),
        ((1, 2, Parcel(ID)), "args", SHIP.arguments, "order: UUID` of Parcel"),
        ((1, 2, 3, 4, ID), "args", SHIP.arguments, "rest: UUID"),
        ({"by": [ID]}, "kwargs", SHIP.named, "by: list[UUID]"),
        ({"other": ID}, "kwargs", SHIP.named, "more: UUID"),
        (ID, "result", SHIP.result, "return: UUID"),
        ((ID,), "args", TAKE.arguments, "order: UUID` of Depot.take"),
    ],
)
def test_an_annotation_that_cannot_be_resolved_is_named(value, root, codec, annotation):
    text = refusal(value, root, codec)
    assert annotation in text
    assert "TYPE_CHECKING" in text
    assert "@message" not in text


@pytest.mark.parametrize(
    ("value", "codec"), [((ID,), SHIP.arguments), ((1, 2, Parcel(1, ID)), SHIP.arguments), ((1, ID), TAKE.arguments)]
)
def test_it_is_not_blamed_for_another_value(value, codec):
    text = refusal(value, "args", codec)
    assert "in the annotation" in text
    assert "TYPE_CHECKING" not in text


def test_a_class_of_actors_or_a_factory_gets_the_advice_to_start_it_remotely():
    for value in (GenServer, Start(partial(GenServer))):
        text = refusal((value,), "args", SHIP.arguments)
        assert "no code travels. To start an actor on another node, use node.start_on" in text


def test_a_receiver_names_it_too():
    def resolved(bare, order: uuid.UUID): ...

    with pytest.raises(PayloadError, match="order: UUID.*TYPE_CHECKING"):
        decode(encode((1, ID), "args", function_signature(resolved).arguments), "args", SHIP.arguments)


@pytest.mark.parametrize("value", NEED_TYPES)
def test_a_store_speaks_of_no_handler_or_annotation(value):
    with pytest.raises(UnsupportedPayload) as raised:
        pack({"x": value})
    assert "handler" not in str(raised.value)
    assert "annotat" not in str(raised.value)


class Page(BaseModel, Generic[T]):
    items: list[T]


def first_page() -> Page[int]: ...


def test_only_a_generic_model_without_its_arguments_is_told_to_add_them():
    result = function_signature(first_page).result
    with pytest.raises(UnsupportedPayload, match=r"build it as Page\["):
        encode(Page(items=[1]), "reply", result)
    with pytest.raises(UnsupportedPayload) as raised:
        encode(Page[int](items=[1]), "reply")
    assert "build it as" not in str(raised.value)
