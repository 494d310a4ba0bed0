"""The shortcut for long containers gives the bytes, the values and the errors of the plain path.

An example is a long list of values of a generated type. Some of its elements may have another type, and so may the
writer's and the reader's annotations.
"""

from contextlib import contextmanager
from dataclasses import make_dataclass
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import hypothesis
import pytest
from hypothesis import strategies as st
from pydantic import BaseModel

from clusterkit import UnsupportedPayload, message
from clusterkit.core.values import payload
from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.columns import packing, unpacking
from clusterkit.core.values.columns.forms import IrregularError, as_rows, is_in_columns
from clusterkit.core.values.message_types import MessageType
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.values.signatures import UNTYPED, LazyCodec
from clusterkit.core.values.typed import ValueType
from tests.integration.values.matrix.forms import shape
from tests.property.values.sent_programs import MESSAGE, Program, draw_kind, pick
from tests.support.marks import long

LENGTH = 17


class Example(NamedTuple):
    program: Program
    """Its value is a few elements, which are repeated."""
    other: str
    """Another annotation."""
    is_message: bool = False
    """Whether each element is the field of a `message` class."""

    def __repr__(self):
        return f"{self.program}\nother: {self.other}, in a message: {self.is_message}"


@st.composite
def examples(draw):
    needs = pick(draw, [(), (), (MESSAGE,)])
    kind, other = (draw_kind(draw, pick(draw, [0, 1, 1, 2, 2, 3]), needs) for _ in range(2))
    sources = [kind] * pick(draw, [1, 2, 4]) + [other] * pick(draw, [0, 0, 0, 1])
    elements = "".join(f"{source.value(draw).text}, " for source in sources)
    program = Program(kind.text, f"[{elements}]", classes=(*kind.classes, *other.classes))
    return Example(program, other.text, is_message=bool(needs))


def plainly():
    return patch.multiple(payload, Packing=None, Unpacking=None)


@contextmanager
def even_if_short():
    with patch.multiple(payload, _FEW=0, FEW_SCALARS=0):
        yield


def outcome(function, *args, **options):
    try:
        return function(*args, **options)
    except (UnsupportedPayload, PayloadError) as error:
        return error


def described(value):
    if isinstance(value, Exception):
        return repr(value)
    models = [item.model_fields_set for item in value if isinstance(item, BaseModel)]
    return shape(value), [sorted(names) for names in models]


def boxed(annotation, name):
    return message(make_dataclass(name, [("part", annotation)], module=__name__))


def codecs_for(annotation):
    hint = list[annotation]
    return {"result": LazyCodec(lambda: codec_of(hint), is_result=True), "type=": ValueType(hint)}


def violations(example):
    program = example.program
    own, other = program.evaluate(program.annotation), program.evaluate(example.other)
    value = program.evaluate(program.value)
    if example.is_message:
        own = other = boxed(own, "Box")
        value = [*map(own, value)]
    value = (value * LENGTH)[:LENGTH]
    codecs = {"none": None, "untyped": UNTYPED.result} | codecs_for(own)
    codecs |= {f"other {name}": codec for name, codec in codecs_for(other).items()}

    for writer in ("result", "other result", "none"):
        with plainly():
            plain = outcome(encode, value, "value", codecs[writer])
        rows, columns = (outcome(encode, value, "value", codecs[writer], in_columns=flag) for flag in (False, True))
        if isinstance(plain, Exception):
            if not repr(plain) == repr(rows) == repr(columns):
                yield f"the writer {writer} does not refuse alike: {plain!r}, {rows!r:.200}"
            continue
        if not plain == rows == as_rows(columns):
            yield f"the writer {writer} packs other bytes"
            continue
        if is_in_columns(outcome(encode, value, "value", codecs[writer], maximum=len(plain) - 1, in_columns=True)):
            yield f"the columns of the writer {writer} hide that the rows are too large"
        yield from read_violations(plain, {rows, columns}, codecs)

    if example.is_message and isinstance(sent := outcome(encode, value, in_columns=True), bytes):
        boxed(program.evaluate(example.other), "Box")  # the reader has another version of the class
        yield from read_violations(as_rows(sent), {as_rows(sent), sent}, {"another version": None})


def read_violations(plain, payloads, codecs):
    for reader, codec in codecs.items():
        with plainly():
            expected = described(outcome(decode, plain, "value", codec))
        for sent in payloads:
            with even_if_short():
                got = described(outcome(decode, sent, "value", codec))
            if got != expected:
                yield f"the reader {reader} gets another result: {got!r:.300}, and not {expected!r:.300}"


@contextmanager
def results_of(module, name):
    function, results = getattr(module, name), []

    def noted(*args):
        results.append(result := function(*args))
        return result

    with patch.object(module, name, noted):
        yield results


def search(seed, count):
    found = []

    @hypothesis.seed(seed)
    @hypothesis.settings(max_examples=count, database=None, phases=[hypothesis.Phase.generate])
    @hypothesis.given(examples())
    def check(example):
        found.extend(f"{violation}\n{example!r}" for violation in ([] if found else violations(example)))

    with results_of(payload, "_pack_by_columns") as packed, results_of(unpacking, "_build_all") as read:
        check()
    return found + ["the shortcut is hardly ever taken"] * (min(len(packed), len(read)) < count)


@pytest.mark.law
@pytest.mark.parametrize("seed", [0, *map(long, range(1, 21))])
def test_the_shortcut_agrees_with_the_plain_path(seed):
    assert not (found := search(seed, 100)), found[0]


def give_up(*_, **__):
    raise IrregularError


@pytest.mark.parametrize("place", [(packing.Packing, "column"), (unpacking.Unpacking, "plan")])
def test_the_law_fails_if_nothing_gets_done(place, plants):
    plants.setattr(*place, give_up)
    plants.find("hardly ever taken", partial(search, count=10), [0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "plant", "rule"),
    [
        ((packing, "_has_zone"), lambda _: False, "packs other bytes"),
        ((MessageType, "check_all"), lambda _, __, values: values, "does not refuse alike"),
        ((unpacking, "_leaves"), lambda _, values, __: lambda: values, "gets another result"),
        ((unpacking, "_in_zones"), lambda *_: {}, "gets another result"),
        ((unpacking, "load_object"), lambda _, build, values, *__: build(values), "gets another result"),
    ],
)
def test_the_law_finds_a_planted_bug(place, plant, rule, plants):
    plants.setattr(*place, plant)
    plants.find(rule, partial(search, count=100), range(8))
