"""JSON from the command line becomes the annotated type, and a shape refuses only what the worker would refuse."""

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import pytest
import typing_extensions
from pydantic import BaseModel, BeforeValidator, Field, RootModel, field_validator, model_validator

from clusterkit import VectorClock, job, message, register_type
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.payload import decode_plain
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.jobs.declaring.json_values import JsonDict, JsonList
from clusterkit.jobs.running.step_results import Expected, json_problem, pack_value
from clusterkit.jobs.storage.inbox import JobInbox, SentValue

ID = UUID(int=7)


class Verdict(Enum):
    YES = "y"
    NO = "n"


class Level(IntEnum):
    HIGH = 2


class Point(NamedTuple):
    day: date
    size: int


class Options(TypedDict):
    price: Decimal


@dataclass
class Tree:
    name: str
    children: "list[Tree]" = field(default_factory=list)


@dataclass
class Cat:
    kind: Literal["cat"]


@dataclass
class Dog:
    kind: Literal["dog"]


@message
@dataclass
class Paid:
    amount: Decimal


class Approval(BaseModel):
    by: str
    amount: int = 0
    verdict: Verdict = Verdict.YES
    order_id: UUID | None = Field(None, alias="orderId")


class Split(BaseModel):
    words: list[str] = []
    names: list[Annotated[str, BeforeValidator(str)]] = []

    @field_validator("words", mode="before")
    @classmethod
    def split(cls, value):
        return value.split() if isinstance(value, str) else value


class Short(BaseModel):
    by: str

    @model_validator(mode="before")
    @classmethod
    def expand(cls, value):
        return {"by": value} if isinstance(value, str) else value


class Rights(IntFlag):
    READ = 1


class Range(NamedTuple):
    low: int
    high: int = 9


class Money(int):
    pass


class Folder(typing_extensions.TypedDict):
    inside: "list[Folder]"


class Report(BaseModel):
    """In a model, pydantic converts these, so their shapes accept anything."""

    point: Point | None = None
    folder: Folder | None = None
    cat: Cat | None = None
    level: Level = Level.HIGH
    short: Short | None = None


register_type(Money, pack=lambda money: {"cents": int(money)}, unpack=lambda plain: Money(plain["cents"]))

FITTING = [
    (Rights, "READ", Rights.READ),
    (Range, [1], Range(1)),
    (Money, {"cents": 5}, Money(5)),
    (Report, {"point": ["2026-01-02", "1"], "level": "2"}, Report(point=Point(date(2026, 1, 2), 1))),
    (Folder, {"inside": [{"inside": []}]}, {"inside": [{"inside": []}]}),
    (Decimal, 9.9, Decimal("9.9")),
    (UUID, str(ID), ID),
    (UUID | str, str(ID), str(ID)),
    (date | None, "2026-01-02", date(2026, 1, 2)),
    (datetime, "2026-01-02T03:00:00Z", datetime(2026, 1, 2, 3, tzinfo=UTC)),
    (timedelta, 90, timedelta(seconds=90)),
    (Path, "a/b", Path("a/b")),
    (Verdict, "y", Verdict.YES),
    (Verdict, "NO", Verdict.NO),
    (Level, 2, Level.HIGH),
    (Literal["a", 1], "a", "a"),
    (set[UUID], [str(ID)], {ID}),
    (tuple[int, Decimal], [1, "2"], (1, Decimal(2))),
    (tuple[int, ...], [1, 2, 3], (1, 2, 3)),
    (Point, ["2026-01-02", 1], Point(date(2026, 1, 2), 1)),
    (dict[int, Verdict], {"7": "n"}, {7: Verdict.NO}),
    (Options, {"price": "1.10"}, {"price": Decimal("1.10")}),
    (Tree, {"name": "a", "children": [{"name": "b"}]}, Tree("a", [Tree("b")])),
    (Cat | Dog, {"kind": "dog"}, Dog("dog")),
    (Paid, {"amount": 5}, Paid(Decimal(5))),
    (Approval, {"by": "ada", "amount": "5", "orderId": str(ID)}, Approval(by="ada", amount=5, orderId=ID)),
    (list[Approval], [{"by": "ada", "order_id": str(ID)}], [Approval(by="ada", orderId=ID)]),
    (RootModel[list[int]], [1], RootModel[list[int]]([1])),
    (Split, {"words": "a b", "names": [1]}, Split(words=["a", "b"], names=["1"])),
    (Short, "ada", Short(by="ada")),
    (Any, {"a": [1]}, {"a": [1]}),
]


@pytest.mark.parametrize(("hint", "given", "value"), FITTING)
def test_json_becomes_the_annotated_type(hint, given, value):
    expected = Expected(hint)
    packed, reason = expected.converted(sent_json(given))
    assert (reason, json_problem(given, expected.shape)) == ("", "")
    assert (expected.unpack(packed), type(expected.unpack(packed))) == (value, type(value))


def test_a_shape_refuses_nothing_that_can_be_converted():
    for hint, *_ in FITTING:
        expected = Expected(hint)
        for given in [None, True, 0, 1.5, "", "5", [], {}, *(row[1] for row in FITTING)]:
            assert expected.converted(sent_json(given))[1] or not json_problem(given, expected.shape), (hint, given)


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (Decimal, '"much"'),
        (UUID, "7"),
        (date, '"tomorrow"'),
        (Verdict, '"maybe"'),
        (Literal["a", "b"], '"c"'),
        (int | None, "true"),
        (list[int], '[1, "2"]'),
        (tuple[int, int], "[1]"),
        (Tree, '{"name": "a", "colour": 1}'),
        (Tree, '{"name": "a", "children": [{}]}'),
        (Cat | Dog, '{"kind": "fox"}'),
        (Paid, "5"),
        (Approval, "true"),
        (Approval, '{"bye": "ada"}'),
        (Approval, '{"by": 5}'),
        (Approval, '{"by": "ada", "amount": "much"}'),
        (Approval, '{"by": "ada", "verdict": "maybe"}'),
    ],
)
def test_json_that_cannot_fit_is_refused_without_the_type_and_with_it(hint, text):
    expected, given = Expected(hint), json.loads(text)
    assert json_problem(given, expected.shape)
    assert expected.problem_with(expected.converted(sent_json(given))[0])


@pytest.mark.parametrize(
    ("hint", "given"), [(set[list[int]], [[1]]), (dict[int, int], {"[1]": 1}), (VectorClock, {"entries": {}})]
)
def test_json_that_has_the_shape_may_still_be_refused(hint, given):
    with pytest.raises(Mismatch):
        codec_of(hint).from_json(given)


def test_a_value_that_has_its_type_already_is_kept():
    moment = datetime(2026, 1, 2, tzinfo=UTC)
    assert codec_of(datetime).from_json(moment) is moment


def test_a_named_tuple_that_refuses_its_values_is_a_mismatch():
    class Odd(Range):
        def __new__(cls, low):
            return super().__new__(cls, low)

    with pytest.raises(Mismatch, match="TypeError"):
        codec_of(Odd).from_json([1, 2])


@pytest.mark.parametrize("hint", [dict[str, int], Options, Tree, Paid, list[int], set[int]])
def test_a_plain_value_of_another_kind_is_left_for_loading_to_refuse(hint):
    assert codec_of(hint).from_plain("text") == "text"


@job
def export(order: UUID, *days: date, verdict: Verdict = Verdict.NO) -> None: ...


@pytest.mark.parametrize("producer", [export, "export"])
def test_arguments_are_converted_only_if_they_are_json(producer):
    args, kwargs = [str(ID), *["2026-01-02"] * 20], {"verdict": "y"}
    packed = job_type(producer).pack_arguments(JsonList(args), JsonDict(kwargs))
    assert job_type(export).unpack_arguments(*packed) == ([ID, *[date(2026, 1, 2)] * 20], {"verdict": Verdict.YES})
    with pytest.raises(TypeError, match="UUID"):
        job_type(export).unpack_arguments(*job_type("export").pack_arguments(args, kwargs))
    with pytest.raises(TypeError, match="UUID"):
        job_type(export).unpack_arguments(*job_type(producer).pack_arguments(JsonList(["seven"]), {}))


@pytest.mark.stored
def test_the_stored_form_of_json_arguments_is_plain_msgpack():
    stored = b"\xdd\0\0\0\x01\xd9\x24" + str(ID).encode(), b"\xdf\0\0\0\x01\xa7verdict\xa1y"
    assert job_type("export").pack_arguments(JsonList([str(ID)]), JsonDict(verdict="y")) == stored
    assert [*map(decode_plain, stored)] == [[str(ID)], {"verdict": "y"}]
    assert job_type(export).unpack_arguments(*stored) == ([ID], {"verdict": Verdict.YES})


@pytest.mark.stored
async def test_a_stored_json_value_and_a_stored_shape_of_release_0_5_0_are_read():
    class OneValue:
        async def get(self, _key):
            return [1, "verdict", "id", 7.0, b"\xa1y", True]

    sent = await JobInbox(OneValue(), "generation").read("address")
    assert (sent.name, decode_plain(sent.value), sent.is_json) == ("verdict", "y", True)
    shape = b"\x92\xa7Verdict\x92\xa6one of\x92\xa1y\xa3YES"
    assert not json_problem("y", shape)
    assert "Verdict" in json_problem("maybe", shape)


def sent_json(value):
    return SentValue("name", "id", 0.0, pack_value(value), is_json=True)
