"""Over HTTP, pydantic formats a model, and the parts that it does not know have their plain form."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import msgpack
import numpy as np
import pytest
from pydantic import BaseModel, Field, PlainSerializer, create_model, field_serializer

from clusterkit import ConfigError, register_type
from clusterkit.core.values.payload import decode_plain
from clusterkit.core.values.records import serving
from clusterkit.core.values.typed import ValueType, check_served


class Weight:
    def __init__(self, grams):
        self.grams = grams


class NetWeight(Weight): ...


register_type(Weight, pack=lambda weight: {"grams": weight.grams}, unpack=lambda sent: Weight(**sent))


def served(annotation, value, **config):
    fields = {"part": annotation, "cost": (int, Field(1, exclude=True))}
    model = create_model("Parcel", __config__={"arbitrary_types_allowed": True, **config}, **fields)
    return ValueType(model).for_http(model(part=value))


@pytest.mark.parametrize(
    ("annotation", "value", "plain"),
    [
        (Weight, Weight(5), {"grams": 5}),
        (list[Weight | int], [NetWeight(5), 6], [{"grams": 5}, 6]),
        (Annotated[Weight, PlainSerializer(lambda weight: f"{weight.grams} g")], Weight(5), "5 g"),
        (np.ndarray, np.array([[1, 2]]), [[1, 2]]),
        (np.ndarray, np.array(["ab"]), ["ab"]),
        (np.ndarray, np.array([1.5], np.float16), [1.5]),
        (np.ndarray, np.array(["2026-03-01"], "datetime64[D]"), ["2026-03-01"]),
        (np.float32, np.float32(1.5), 1.5),
        (np.float64, np.float64(1.5), 1.5),
    ],
)
def test_a_part_has_its_plain_form_unless_it_has_a_serializer(annotation, value, plain):
    assert served(annotation, value) == {"part": plain}


def test_a_part_without_any_form_is_named():
    with pytest.raises(TypeError, match="slice has no JSON form"):
        served(object, slice(1))


def test_binary_data_needs_the_setting_of_its_model():
    with pytest.raises(ValueError, match="utf-8"):
        served(bytes, b"\xff")
    assert served(bytes, b"\xff", ser_json_bytes="base64") == {"part": "_w=="}


@dataclass
class Account:
    name: str
    password: str = "secret"


register_type(Account, pack=lambda account: account.name, unpack=Account)


class Team(BaseModel):
    teams: list["Team"] = []
    owner: Account
    former: Account | None = Field(None, exclude=True)


class NamedTeam(Team):
    teams: list["NamedTeam"] = []
    members: list[Annotated[Account, PlainSerializer(lambda account: account.name)]] = []

    @field_serializer("owner")
    def _name(self, owner):
        return owner.name


@pytest.mark.parametrize(
    "kind", [Team, list[Team] | None, NamedTeam | Account, create_model("Club", members=Sequence[Account])]
)
def test_a_registered_dataclass_is_not_served_with_all_its_fields(kind):
    with pytest.raises(ConfigError, match=r"Account.*PlainSerializer"):
        check_served(ValueType(kind))


def test_a_registered_dataclass_is_served_by_a_serializer_or_without_a_model():
    team = NamedTeam(owner=Account("ada"), former=Account("bob"), members=[Account("eve")])
    check_served(kind := ValueType(NamedTeam))
    assert kind.for_http(team) == {"teams": [], "owner": "ada", "members": ["eve"]}
    check_served(kind := ValueType(list[Account]))
    assert kind.for_http([Account("ada")]) == ["ada"]


@dataclass
class Login:
    name: str
    hash: Annotated[str, Field(exclude=True)]


def test_an_excluded_field_travels_but_is_not_served_with_or_without_its_type():
    kind, login = ValueType(Login), Login("ada", "5e88")
    packed = kind.pack_stored(login, 1_000)
    assert decode_plain(packed) == {"name": "ada", "hash": "5e88"}
    assert kind.for_http(login) == serving(decode_plain, packed) == {"name": "ada"}


def content(kind, value):
    return msgpack.unpackb(msgpack.unpackb(ValueType(kind).pack_stored(value, 1_000)).data)


def test_a_condition_that_raises_hides_the_field_and_lets_it_travel():
    model = create_model("Odd", count=(int, Field(exclude_if=lambda count: 1 / count)))
    assert content(model, model(count=0))[1:] == [{"count": 0}, ["-count"]]
