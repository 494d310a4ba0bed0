"""What a ``type=`` accepts, converts and refuses."""

from dataclasses import dataclass, make_dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar

import msgpack
import pytest
from pydantic import BaseModel, Field, RootModel, SecretBytes, SecretStr, create_model, model_validator

from clusterkit import ConfigError, MessageTooLarge, UnsupportedPayload, ValueUnreadable
from clusterkit.core.values.message_types import UnknownMessage
from clusterkit.core.values.payload import MAX_WIDTH, TYPED_EXT
from clusterkit.core.values.stored import with_moves
from clusterkit.core.values.typed import value_type_of
from clusterkit.services.store.limits import PartlyRead, pack, unpack
from clusterkit.services.store.names import check_store_type
from clusterkit.services.store.table import Item
from tests.support.bids import BID, LINE, Bid, Line, State

T = TypeVar("T")


class Address(TypedDict):
    street: str


class Order(BaseModel):
    lines: list[Line] | None = None
    paid_at: datetime | None = Field(None, alias="paidAt")


class Account(BaseModel):
    login: "Login | None"


class Login(NamedTuple):
    password: SecretStr


@dataclass
class Box(Generic[T]):
    content: T = None


@dataclass
class Safe(Box[SecretBytes]):
    pass


def read(packed, kind):
    return unpack(packed, kind=value_type_of(kind))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (int, True),
        (Decimal, "1.5"),
        (Literal["a"], "b"),
        (tuple[int, int], (1,)),
        (Address, {}),
        (Line, None),
        (Line, Line(None, Decimal(1))),
        (Line, {"count": 1, "price": "2"}),
        (list[Line], [LINE, BID]),
        (dict[int, str], {"a": "b"}),
        (Order, Order(lines=[Line("one", Decimal(1))])),
    ],
)
def test_a_value_of_another_type_is_not_written(kind, value):
    with pytest.raises(UnsupportedPayload):
        pack(value, kind=value_type_of(kind))


@pytest.mark.parametrize(("kind", "value"), [(Box[int], Box()), (Annotated[Line, []], LINE), (Any, [1])])
def test_a_default_of_none_and_unusual_annotations_are_accepted(kind, value):
    assert read(pack(value, kind=value_type_of(kind)), kind) == value


def test_a_typed_dict_with_all_its_keys_is_accepted():
    assert read(pack({"street": "x"}, kind=value_type_of(Address)), Address) == {"street": "x"}


def test_unions_in_another_order_are_different_types():
    assert (read(pack([1]), list | tuple), read(pack([1]), tuple | list)) == ([1], (1,))


@pytest.mark.parametrize(
    ("kind", "plain", "value"),
    [
        (Bid, BID.model_dump(mode="json"), BID),
        (Bid, BID.model_dump(mode="json") | {"at": BID.at}, BID),
        (Bid, unpack(pack(BID, kind=value_type_of(Bid))), BID),
        (Order, {"paidAt": BID.at}, Order(paidAt=BID.at)),
        (list[Line], [{"count": 2, "price": 9.9}], [LINE]),
        (dict[int, set[State]], {"7": ["open"]}, {7: {State.OPEN}}),
    ],
)
def test_plain_data_that_fits_is_converted(kind, plain, value):
    assert read(pack(plain), kind) == value


@pytest.mark.parametrize(
    ("kind", "plain"),
    [
        (Order, {"paidAt": "soon"}),
        (Line, {"count": "2", "price": 1}),
        (Literal["a"], "b"),
        (Bid, BID.model_dump_json()),
    ],
)
def test_plain_data_that_does_not_fit_is_unreadable(kind, plain):
    with pytest.raises(ValueUnreadable):
        read(pack(plain), kind)


@pytest.mark.parametrize("kind", ["Line", list["Line"], LINE, 7, complex, dict[str, complex | None]])
def test_a_type_that_cannot_be_sent_is_refused(kind):
    with pytest.raises(ConfigError, match="register_type"):
        value_type_of(kind)


@pytest.mark.parametrize("kind", [SecretStr, list[Account], Box[SecretStr], Safe, NewType("Token", SecretStr)])
def test_a_store_refuses_a_secret_anywhere_in_its_type(kind):
    with pytest.raises(ConfigError, match="secret"):
        check_store_type(kind, None)


@pytest.mark.parametrize("value", [BID, LINE])
def test_the_error_without_a_type_gives_advice_that_can_be_followed(value):
    with pytest.raises(UnsupportedPayload, match="type=") as refused:
        pack(value)
    assert ("@message" in str(refused.value)) == (value is LINE)


def test_a_typed_value_has_the_size_limit():
    with pytest.raises(MessageTooLarge):
        pack(Box("x" * 200), 100, value_type_of(Box[str]))


def test_a_move_is_not_followed_beyond_the_limits_of_a_payload():
    def nested(value, depth):
        for _ in range(depth):
            value = msgpack.ExtType(TYPED_EXT, msgpack.packb(["former.Row", {"part": value}]))
        return msgpack.packb(value)

    codec = value_type_of(make_dataclass("Row", ["part"])).inner
    assert with_moves(nested([0], 2), codec, is_stored=True) is not None
    assert with_moves(nested([0], 100), codec, is_stored=True) is None
    assert with_moves(nested([0] * (MAX_WIDTH + 1), 1), codec, is_stored=True) is None


def row_with(old):
    kind = create_model("Row", count=(int, 1), old=(type(old), ...))
    return pack(kind(old=old), kind=value_type_of(kind))


@pytest.mark.parametrize("extra", [None, "ignore"])
@pytest.mark.parametrize("old", [BID.amount, BID.id, BID.state, BID.at.date(), BID, LINE])
def test_a_model_ignores_an_unknown_field_of_any_type(old, extra):
    kind = create_model("Row", count=(int, ...), __config__={"extra": extra})
    assert read(row_with(old), kind) == kind(count=1)


@pytest.mark.parametrize(
    "options",
    [
        {"new": (int, Field(alias="old"))},
        {"__validators__": {"rename": model_validator(mode="before")(lambda data: {"new": data.get("old", 0)})}},
    ],
)
def test_the_former_name_of_a_field_is_never_ignored(options):
    kind = create_model("Row", **{"new": (int, 0)} | options)
    assert read(row_with(7), kind).new == 7
    with pytest.raises(ValueUnreadable, match="Decimal"):
        read(row_with(Decimal(7)), kind)


def updated(packed, kind):
    """Read a value and write it back, as an update that changes nothing does."""
    kind, version = value_type_of(kind), PartlyRead("1")
    item, version.kept = kind.read_for_writing(lambda: Item(unpack(packed, kind=kind), version))
    version.key = "key"
    return pack(item.value, kind=kind, version=version)


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [
        (Order, lambda order: order),
        (dict[str, Order], lambda order: {"ada": order}),
        (RootModel[list[Order]], lambda order: [order]),
    ],
)
def test_an_update_drops_an_unknown_key_of_plain_data_only_if_it_is_none(kind, wrap):
    empty, filled = (pack(wrap({"paidAt": None, "note": note})) for note in (None, "fragile"))
    assert read(updated(empty, kind), kind) == read(filled, kind)
    with pytest.raises(ValueUnreadable, match="no field 'note'"):
        updated(filled, kind)


@pytest.mark.parametrize(
    ("kind", "value", "shown"),
    [
        (Order, Order(), {"lines": None, "paidAt": None}),
        (list[datetime], [BID.at], ["2026-01-01T00:00:00+00:00"]),
        (Box[bytes], Box(b"raw"), {"content": b"raw"}),
    ],
)
def test_http_gets_plain_data(kind, value, shown):
    assert value_type_of(kind).for_http(value) == shown


@pytest.mark.parametrize(("name", "expected"), [("Row", True), ("tabnanny.Row", True), ("decimal.Row", False)])
def test_an_unknown_message_may_be_in_a_module_that_is_not_imported_yet(name, expected):
    assert UnknownMessage(name).may_be_unimported() is expected


def test_a_scalar_is_read_only_under_its_own_type():
    assert unpack(pack(5), kind=value_type_of(int)) == 5
    with pytest.raises(ValueUnreadable):
        unpack(pack("five"), kind=value_type_of(int))
