"""In a large state, a field that has not changed is not packed or validated again, and the result is the same."""

from dataclasses import dataclass
from datetime import UTC, datetime
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, field_validator

from clusterkit.errors import UnsupportedPayload
from clusterkit.services.keyed.fields import packing
from clusterkit.services.keyed.fields.saved_values import forms_of, shapes_of, zones_of
from clusterkit.services.keyed.fields.schema import Schema

ZONES = [UTC, ZoneInfo("Europe/Paris"), ZoneInfo("Asia/Tokyo")]
validated = []


class Message(BaseModel):
    text: str
    tokens: int = Field(0, ge=0)
    details: Any = None

    @field_validator("text")
    @classmethod
    def _count(cls, text):
        validated.append(text)
        return text


@dataclass
class Visit:
    at: datetime


class Chat:
    seen: list[datetime]
    messages: list[Message]
    views: int
    draft: Message | None
    visits: list[Visit]
    pairs: list[Any]


class NewerChat(Chat):
    last_visit: Visit | None


def new_chat(schema):
    chat = schema.new()
    chat.messages = [Message(text=f"message {number}") for number in range(50)]
    return chat


def everything(packed):
    return bytes(packed), [[*part(packed).items()] for part in (zones_of, shapes_of, forms_of)]


def change(chat, chance):
    moment, message = datetime(2024, 7, 1, tzinfo=chance.choice(ZONES)), chance.choice(chat.messages)
    details = chance.choice([(1, 2), [1, 2], moment, True, 1, None])
    chance.choice(
        [
            lambda: None,
            lambda: setattr(chat, "views", chat.views + 1),
            lambda: setattr(chat, "draft", chance.choice([None, Message(text="", details=details)])),
            lambda: setattr(message, "details", details),
            lambda: setattr(message, "tokens", chance.randrange(2)),
            chat.messages.reverse,
            lambda: chat.seen.append(moment),
            chat.seen.clear,
            lambda: chat.visits.append(Visit(moment)),
            lambda: chat.pairs.append(details if type(details) is not list else [*details]),
            chat.pairs.clear,
        ]
    )()


@pytest.mark.parametrize("has_unknown_field", [False, True])
def test_the_result_is_that_of_packing_all_fields_at_once(monkeypatch, has_unknown_field):
    schema, newer, chance = Schema(Chat, Chat), Schema(NewerChat, NewerChat), Random(1)
    chat, unknown = new_chat(schema), {}
    last = schema.pack(chat, {})
    if has_unknown_field:
        saved = new_chat(newer)
        saved.last_visit = Visit(datetime(2024, 1, 1, tzinfo=ZONES[1]))
        last, unknown, _ = schema.load(chat, newer.pack(saved, {}), newer.types)
    for _ in range(150):
        change(chat, chance)
        last = schema.pack(chat, unknown, last)
        with monkeypatch.context() as patch:
            patch.setattr(packing, "_SMALL", 1 << 30)
            assert everything(last) == everything(schema.pack(chat, unknown))


def test_only_the_models_of_a_changed_field_are_validated():
    schema = Schema(Chat, Chat)
    chat = new_chat(schema)
    last = schema.pack(chat, {})
    chat.views, chat.draft = 1, Message(text="draft")
    validated.clear()
    schema.pack(chat, {}, last)
    assert validated == ["draft"]


def test_an_invalid_assignment_is_refused_until_it_is_undone():
    schema = Schema(Chat, Chat)
    chat = new_chat(schema)
    last = schema.pack(chat, {})
    chat.messages[7].tokens = -1
    for chat.views in (1, 2):
        with pytest.raises(UnsupportedPayload, match=r"state\['messages'\]\[7\]"):
            schema.pack(chat, {}, last)
    chat.messages[7].tokens = 3
    schema.load(loaded := schema.new(), schema.pack(chat, {}, last), schema.types)
    assert (loaded.views, loaded.messages) == (2, chat.messages)


@pytest.mark.parametrize("count", [1, 50])
def test_a_change_of_extra_values_is_noticed_whatever_the_model_is_configured_with(count):
    schema = Schema(Chat, Chat)
    chat = schema.new()
    chat.messages = [Message(text="x" * 2_000) for _ in range(count)]
    last = schema.pack(chat, {})
    object.__setattr__(chat.messages[0], "__pydantic_extra__", {"mood": "calm"})
    assert b"calm" in schema.pack(chat, {}, last)


def test_a_bytearray_in_place_of_equal_bytes_is_noticed_with_the_next_other_change():
    schema = Schema(Chat, Chat)
    chat, last = new_chat(schema), b""
    for kind in (bytes, bytearray, bytes):
        chat.messages[0].details = kind(b"x")
        chat.views += 1
        last = schema.pack(chat, {}, last)
        schema.load(loaded := schema.new(), last, schema.types)
        assert type(loaded.messages[0].details) is kind
