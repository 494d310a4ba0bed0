"""Numpy arrays and numbers need no annotation, and never lose their class in silence."""

import asyncio
import sys
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from clusterkit import UnsupportedPayload, message
from clusterkit.cli.ask.interrupts import run_work
from clusterkit.core.values.payload import MAX_DEPTH, PayloadError, decode, decode_plain, encode
from clusterkit.core.values.records import serving
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.stored import pack_tree, parse_tree
from clusterkit.node.admin.saved_state import readable
from clusterkit.services.registry.offers import check_meta
from tests.unit.values.moment_samples import codec
from tests.unit.values.test_moments import sent

VALUES = [np.ones((2, 3), np.float32).T, np.array(7), np.zeros((0, 2)), np.array(["ab"]), np.int8(3), np.True_]


@message
@dataclass
class Result:
    data: Any


class Column(np.ndarray):
    pass


@pytest.mark.parametrize("value", [*VALUES, np.datetime64(1, "ns")], ids=repr)
def test_an_array_arrives_as_it_was_sent_inside_any_value(value):
    packed = encode({"key": value})
    for arrived in (
        decode(packed)["key"],
        decode(packed, "value", UNTYPED.result)["key"],
        decode(packed, "value", codec(dict[str, type(value) | None]))["key"],
        decode(pack_tree(parse_tree(packed)))["key"],
        sent({"key": [value]}, dict[str, Any])["key"][0],
        sent(Result(value)).data,
    ):
        assert (type(arrived), arrived.dtype, arrived.shape) == (type(value), value.dtype, value.shape)
        assert np.array_equal(arrived, value)


def test_an_annotation_still_converts_a_value_of_numpy():
    assert type(sent(np.arange(2), npt.ArrayLike)) is np.ndarray
    for _ in range(2):
        assert [type(part) for part in sent([np.int8(3), np.arange(2)], tuple[int, list[int]])] == [int, list]
    assert decode(encode(np.arange(2), "value", codec(np.ndarray)), "value", UNTYPED.result) == [0, 1]


def test_without_numpy_a_program_gets_an_error_and_a_display_gets_lists(monkeypatch):
    packed = encode({"key": np.arange(2)})
    assert readable(parse_tree(packed)) == {"key": [0, 1]}
    monkeypatch.setitem(sys.modules, "numpy", None)
    with pytest.raises(PayloadError, match="lacks numpy") as raised:
        decode(packed)
    assert raised.value.path == "args['key']"
    assert decode_plain(packed) == serving(decode, packed) == {"key": [0, 1]}


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
@pytest.mark.parametrize("kind", [np.matrix, Column])
def test_a_subclass_arrives_as_the_annotated_class(kind):
    value = np.eye(2).view(kind)
    assert (type(sent(value, kind)), type(sent(value, np.ndarray))) == (kind, np.ndarray)


def test_an_array_that_would_change_is_refused():
    with_unit = np.ones(2).view(Column)
    with_unit.unit = "m"
    for value, annotation, problem in (
        (with_unit, Column, "class or attributes"),
        (np.ones(2).view(Column), Any, "class or attributes"),
        (np.ma.array([1, 2], mask=[0, 1]), np.ndarray, "lose its mask"),
        (np.array([None]), Any, "must hold numbers"),
    ):
        with pytest.raises(UnsupportedPayload, match=problem) as raised:
            sent([value], list[annotation])
        assert raised.value.path == "value[0]"


def test_the_sender_refuses_an_array_exactly_where_it_is_too_deep_for_the_reader():
    value = np.ones(1)
    for _ in range(MAX_DEPTH - 3):
        value = [value]
    decode(encode(value))
    with pytest.raises(UnsupportedPayload, match="deeper"):
        encode([value])


def test_an_error_blames_the_wrong_part_and_not_an_array_before_it():
    with pytest.raises(UnsupportedPayload) as raised:
        encode([np.ones(1), 2**64])
    assert raised.value.path == "args[1]"


def test_metadata_that_every_member_reads_cannot_hold_an_array():
    with pytest.raises(UnsupportedPayload, match="numpy"):
        check_meta({"cores": np.int64(2)})


def test_a_command_gets_lists():
    async def read():
        return decode(encode(np.arange(2)))

    with asyncio.Runner() as runner:
        assert repr(run_work(runner, read())) == "[0, 1]"


@pytest.mark.parametrize("dtype", ["float64", ">i4", "datetime64[s]", "U3"])
def test_a_long_array_arrives_in_any_layout(dtype):
    array = np.arange(1_200_000).astype(dtype).reshape(-1, 4)
    for value in array, array.T:
        assert np.array_equal(decode(encode(value)), value)
