"""A field that pydantic excludes travels and is stored, but neither a cache's front end nor an event stream serves it."""

import asyncio
import json
from contextlib import aclosing
from dataclasses import dataclass
from typing import Annotated, Any

import httpx
import msgpack
import pydantic.dataclasses
import pytest
from pydantic import BaseModel, ConfigDict, Field, create_model

from clusterkit import CacheGroup, cache_app, message, web
from clusterkit.core.values.canonical import canonical
from clusterkit.core.values.payload import decode, decode_plain, encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.typed import ValueType
from clusterkit.services.topics.presence import pack_meta, unpack_meta
from clusterkit.testing import SimCluster, simulate
from tests.simulation.client.test_clients import client_of
from tests.unit.values.test_http_forms import content

HASH = "5e88"


class User(BaseModel):
    name: str
    hash: str = Field(exclude=True)


class Aliased(BaseModel):
    name: str
    hash: str = Field(alias="passwordHash", exclude=True)


class Defaulted(BaseModel):
    name: str
    hash: str = Field(HASH, exclude=True)


class Note(BaseModel):
    text: str = Field(exclude_if=lambda text: text.startswith("5"))


@pydantic.dataclasses.dataclass
class Login:
    name: str
    hash: str = Field(exclude=True)


@dataclass
class Key:
    name: str
    hash: "Annotated[str, Field(exclude=True)]"
    salt: str = Field(exclude=True)


@dataclass
class Seat:
    user: User


class Team(BaseModel):
    lead: User | None
    keys: list[Key]


@message
@dataclass
class Greeting:
    user: User


@message
@pydantic.dataclasses.dataclass
class Ticket:
    name: str
    hash: str = Field(exclude=True)


ADA, SHOWN = User(name="ada", hash=HASH), {"name": "ada"}
SHAPES = {
    "model": (User, ADA, SHOWN),
    "alias": (Aliased, Aliased(name="ada", passwordHash=HASH), SHOWN),
    "unset": (Defaulted, Defaulted(name="ada"), SHOWN),
    "exclude_if": (list[Note], [Note(text=HASH), Note(text="hi")], [{}, {"text": "hi"}]),
    "union in a dict": (dict[str, list[int | User]], {"hash": [1, ADA]}, {"hash": [1, SHOWN]}),
    "keys that are numbers": (dict[int, User], {7: ADA}, {"7": SHOWN}),
    "in a dataclass": (Seat, Seat(ADA), {"user": SHOWN}),
    "in a model": (Team, Team(lead=ADA, keys=[Key("ada", HASH, HASH)]), {"lead": SHOWN, "keys": [SHOWN]}),
    "pydantic dataclass": (Login, Login("ada", HASH), SHOWN),
    "in a message": (Greeting, Greeting(ADA), {"user": SHOWN}),
    "message": (Ticket, Ticket("ada", HASH), SHOWN),
}
shapes = pytest.mark.parametrize(("kind", "value", "shown"), SHAPES.values(), ids=SHAPES)
readers = pytest.mark.parametrize("is_typed", [True, False], ids=["typed", "untyped"])


async def served(group: CacheGroup) -> Any:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(cache_app(group)), base_url="http://front") as client:
        response = (await client.get("/api?key=ada")).raise_for_status()
    assert HASH.encode() not in response.content
    return response.json() if "json" in response.headers["Content-Type"] else decode_plain(response.content)


async def next_data(events: Any) -> Any:
    return json.loads((await anext(events)).partition("data: ")[2])


def as_received(kind: Any, value: Any, is_typed: bool) -> Any:
    return value if is_typed or kind in (Greeting, Ticket) else decode_plain(encode(value, "value", ValueType(kind)))


@shapes
@readers
def test_a_front_end_leaves_out_what_its_program_still_gets(kind, value, shown, is_typed):
    async def load(_key):
        return value

    async def main():
        async with SimCluster(2) as sim:
            CacheGroup(sim["a"], "users", load, type=kind)
            front = CacheGroup(sim["b"], "users", None, owns=False, type=kind if is_typed else None)
            await asyncio.sleep(2)
            assert await served(front) == shown
            assert await front.get("ada") == as_received(kind, value, is_typed)
            assert HASH in repr(await front.get("ada"))

    simulate(main, seed=1)


@shapes
@readers
@pytest.mark.parametrize("is_client", [False, True], ids=["member", "client"])
def test_an_event_stream_leaves_out_what_other_subscribers_still_get(kind, value, shown, is_typed, is_client):
    async def main():
        async with SimCluster(2) as sim, client_of(sim, "b") as client:
            reader = client if is_client else sim["b"]
            source = sim["a"].topic("users", type=kind, history=5)
            topic = reader.topic("users", type=kind if is_typed else None, history=5)
            await source.publish(value)
            async with topic.subscribe() as messages, aclosing(web.event_stream(topic.subscribe())) as events:
                await anext(events)
                await source.publish(value)
                for _ in "from the history", "live":
                    assert await next_data(events) == shown
                    assert (await anext(messages)).value == as_received(kind, value, is_typed)

    simulate(main, seed=1)


def test_an_encoder_gets_the_field_like_any_other_subscriber():
    async def main():
        async with SimCluster(1) as sim:
            topic = sim["a"].topic("users")
            stream = web.event_stream(topic.subscribe(), encode=lambda got: json.dumps(got.value.get("hash")))
            async with aclosing(stream) as events, aclosing(web.event_stream(topic.subscribe())) as formatted:
                await anext(events)
                await anext(formatted)
                await sim["a"].topic("users", type=User).publish(ADA)
                assert (await next_data(events), await next_data(formatted)) == (ADA.hash, SHOWN)

    simulate(main, seed=1)


def former_user(**options: Any) -> Any:
    return create_model("User", __module__=__name__, name=(str, ...), **options)


def test_a_model_that_takes_the_field_as_an_extra_does_not_serve_it():
    async def load(_key):
        return ADA

    async def main():
        async with SimCluster(2) as sim:
            CacheGroup(sim["a"], "users", load, type=User)
            older = former_user(__config__=ConfigDict(extra="allow"))
            front = CacheGroup(sim["b"], "users", None, owns=False, type=older)
            await asyncio.sleep(2)
            assert await served(front) == SHOWN
            assert (await front.get("ada")).hash == HASH

    simulate(main, seed=1)


def test_the_loader_of_a_served_cache_reads_whole_values():
    async def main():
        async with SimCluster(2) as sim:

            async def load_user(_key):
                return ADA

            async def load_length(key):
                return [len((await users.get(key))["hash"])]

            CacheGroup(sim["a"], "users", load_user, type=User)
            users = CacheGroup(sim["b"], "users", None, owns=False)
            lengths = CacheGroup(sim["b"], "lengths", load_length)
            await asyncio.sleep(2)
            assert await served(lengths) == [4]

    simulate(main, seed=1)


def test_the_meta_of_a_subscriber_with_an_unknown_class_lacks_the_field():
    packed = pack_meta(Greeting(ADA)).replace(b"Greeting", b"Stranger")
    assert unpack_meta(packed, None) == {"user": SHOWN}


def typed(*parts: Any) -> bytes:
    return msgpack.packb(msgpack.ExtType(2, msgpack.packb(parts)))


def test_an_object_without_excluded_fields_has_no_marks():
    assert content(Note, Note(text="hi")) == [f"{__name__}.Note", {"text": "hi"}, []]
    assert len(content(Seat, Seat(ADA))) == 2


@pytest.mark.stored
@pytest.mark.parametrize(
    ("value", "former", "marked"),
    [
        (ADA, [[]], ["-hash"]),
        (Defaulted(name="ada"), [["hash"]], ["hash", "-hash"]),
        (Login("ada", HASH), [], ["-hash"]),
    ],
)
def test_both_stored_forms_open_and_have_the_same_digest(value, former, marked):
    kind, fields = ValueType(type(value)), {"name": "ada", "hash": HASH}
    tag = f"{__name__}.{type(value).__name__}"
    before, now = typed(tag, fields, *former), typed(tag, fields, marked)
    assert kind.pack_stored(value, 1_000) == now
    assert canonical(msgpack.unpackb(before)) == canonical(msgpack.unpackb(now))
    for stored in before, now:
        read = decode(stored, "value", kind, None, True)
        assert (read, getattr(read, "model_fields_set", None)) == (value, getattr(value, "model_fields_set", None))
        assert decode(stored, "value", UNTYPED.result, None, True) == fields
