"""A model arrives with its values, also if they are not the input that its class expects."""

from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from unittest.mock import Mock

import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    Base64Bytes,
    Base64Str,
    Base64UrlStr,
    BaseModel,
    Field,
    Json,
    RootModel,
    create_model,
    model_validator,
)
from pydantic.alias_generators import to_camel
from pydantic_core import MISSING
from typing_extensions import TypeAliasType, TypedDict

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.model_input import ModelInput
from tests.unit.keyed.releases import Release


class User(BaseModel):
    user_id: int = Field(alias="userId")


class Constructed(BaseModel):
    name: str | None = Field(None, validation_alias=AliasChoices(AliasPath("names", 0), "Name"))
    age: int = 0

    def __init__(self, **data: Any) -> None:
        super().__init__(**data)


class Open(Constructed, extra="allow"):
    pass


class Required(Constructed, User):
    pass


class Translating(User):
    def __init__(self, user_id: int) -> None:
        super().__init__(userId=user_id)


class Reading(User):
    @model_validator(mode="before")
    @classmethod
    def trim(cls, data: Any) -> Any:
        return {"userId": int(data["userId"])}


class Patch(BaseModel):
    name: str | MISSING = MISSING
    phone: str | MISSING | None = MISSING


class Names(TypedDict):
    first_name: str


class Named(RootModel[Names], alias_generator=to_camel):
    pass


class Legacy(RootModel[User]):
    @model_validator(mode="before")
    @classmethod
    def as_input(cls, data: Any) -> Any:
        return {"userId": data.user_id} if isinstance(data, User) else data


class Blob(TypedDict):
    data: Base64Bytes


class Pair(NamedTuple):
    text: Base64Str


def holding(hint: Any, given: Any) -> Any:
    return create_model("Holder", value=(hint, ...))(value=given)


TWICE = "YUdrPQ=="  # its decoded value could be decoded again
MODELS = [
    *(User(userId=1), Constructed(Name="ada"), Constructed(age=1), Open(Name="ada", more=1), Required(userId=1)),
    *(Translating(1), Reading(userId="1"), Named({"firstName": "ada"}), Legacy({"userId": 1})),
    *(holding(Base64Str, "aGk="), holding(Base64Str, TWICE), holding(Base64UrlStr | None, TWICE)),
    *(holding(list[Base64Bytes], [TWICE]), holding(Blob, {"data": TWICE}), holding(Pair, [TWICE])),
    *(holding(TypeAliasType("Text", Base64Str), TWICE), RootModel[Base64Str](TWICE)),
    *(holding(Json, '"1"'), holding(Json[Any], '{"a": [1]}'), holding(Json[dict[int, Decimal]], '{"1": "1.10"}')),
    *(
        holding(Json[User], '{"userId": 1}'),
        holding(Json[Any], "[Infinity]"),
        holding(Json[int] | None, None),
    ),
    holding(Annotated[Base64Str, Field(max_length=8)], TWICE),
    create_model("Unset", value=(Base64Str, "plain"))(),
    *(Patch(), Patch(name="ada"), Patch(phone=None)),
]


@pytest.mark.parametrize("model", MODELS, ids=repr)
def test_a_model_is_sent_and_saved_as_it_is(model: Any) -> None:
    codec, hint = codec_of(type(model)), type(model) | None
    received = codec.unpack(codec.pack(model))
    assert (received, received.model_fields_set) == (model, model.model_fields_set)
    release = Release(thing=hint)
    assert (Release(release.save(thing=model), thing=hint).actor.thing, release.schema.take_warnings()) == (model, [])


def test_a_failed_import_does_not_leave_a_model_without_its_encoders(monkeypatch: pytest.MonkeyPatch) -> None:
    model = holding(Base64Str, TWICE)
    codec = codec_of(type(model))
    with monkeypatch.context() as patched:
        patched.setattr("pydantic.TypeAdapter", Mock(side_effect=OSError("Too many open files")))
        with pytest.raises((OSError, Mismatch), match="Too many"):
            codec.unpack(codec.pack(model))
    assert codec.unpack(codec.pack(model)) == model


@pytest.mark.parametrize(
    ("model", "name", "problem"), [(User(userId=1), "user_id", "user_id"), (holding(Json[int], "1"), "value", "JSON")]
)
def test_an_invalid_value_is_still_refused(model: Any, name: str, problem: str) -> None:
    codec = codec_of(type(model))
    with pytest.raises(Mismatch, match=problem):
        codec.unpack(codec.pack(model.model_copy(update={name: "x"})))


def test_a_shortage_of_descriptors_is_not_taken_for_a_field_without_an_encoder(monkeypatch):
    model = create_model("Blob", data=Base64Bytes)
    monkeypatch.setattr("pydantic.TypeAdapter", Mock(side_effect=OSError("too many open files")))
    with pytest.raises(OSError, match="too many"):
        ModelInput(model)


def test_a_model_is_read_although_a_field_gets_no_encoder(monkeypatch):
    model = create_model("Blob", data=Base64Bytes)
    monkeypatch.setattr("pydantic.TypeAdapter", Mock(side_effect=NameError("Later")))
    assert ModelInput(model).validate({"data": b"YQ=="}).data == b"a"
