"""Ids, zones, ranks and weights of nodes, and the lattice of merging."""

from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.errors import ConfigError
from clusterkit.hashring.nodes import (
    checked_count,
    checked_weight,
    describe,
    gather,
    join,
    meet,
    node_id,
    rank,
    read,
    zone_of,
)


@dataclass(frozen=True)
class Machine:
    id: str
    zone: str | None = None
    name: str = "ignored"


def test_the_id_of_a_str_is_the_str_itself() -> None:
    assert node_id("a") == "a"


def test_the_id_of_a_value_is_its_id_then_its_name() -> None:
    assert node_id(Machine("m1")) == "m1"
    assert node_id(NodeId("n1", "127.0.0.1", 1)) == "n1"


@pytest.mark.parametrize("thing", [5, None, b"a", 1.5, ("a", 1), object()])
def test_value_without_a_str_id_is_rejected(thing: object) -> None:
    with pytest.raises(TypeError, match="a node must be a str, or have a str"):
        node_id(thing)


def test_zone_of_returns_the_zone_or_none() -> None:
    assert zone_of("a") is None
    assert zone_of(Machine("m")) is None
    assert zone_of(Machine("m", zone="east")) == "east"


def test_a_later_incarnation_outranks_any_address() -> None:
    early, late = NodeId("a", "z", 9, incarnation=1), NodeId("a", "a", 1, incarnation=2)
    assert rank(early) < rank(late)


def test_repr_breaks_rank_ties_within_an_incarnation() -> None:
    assert rank(NodeId("a", "h", 1)) < rank(NodeId("a", "h", 2))


OLD, NEW = NodeId("a", "h", 1, incarnation=1), NodeId("a", "h", 2, incarnation=2)


def test_gather_accepts_a_list_or_a_mapping() -> None:
    assert gather(["b", "a"]) == {"b": ("b", 1), "a": ("a", 1)}
    assert gather({"a": 3}) == {"a": ("a", 3)}


def test_gather_keeps_the_first_of_two_nodes_with_the_same_id() -> None:
    assert gather([OLD, NEW]) == {"a": (OLD, 1)}


@pytest.mark.parametrize("nodes", ["abc", b"abc"])
def test_one_string_is_not_a_list_of_nodes(nodes: Any) -> None:
    with pytest.raises(TypeError, match="nodes must be a list or a mapping"):
        gather(nodes)


def test_join_and_meet_choose_node_and_weight_independently() -> None:
    one, two = {"a": (OLD, 5)}, {"a": (NEW, 2)}
    assert join(one, two) == join(two, one) == {"a": (NEW, 5)}
    assert meet(one, two) == meet(two, one) == {"a": (OLD, 2)}


def test_join_is_the_union_and_meet_is_the_intersection() -> None:
    one, two = gather(["a", "b"]), gather(["b", "c"])
    assert join(one, two) == gather(["a", "b", "c"])
    assert meet(one, two) == gather(["b"])


def test_read_restores_described_entries() -> None:
    entries = gather({"b": 2, "a": 1})
    assert describe(entries) == [["a", 1], ["b", 2]]
    assert read(describe(entries)) == entries
    assert read([("a", 1)]) == gather(["a"])


@pytest.mark.parametrize(
    "description",
    [5, None, [1], ["a"], ["ab"], [["a"]], [["a", 1, 2]], [[1, 1]], [["a", 0]], [["a", True]], [["a", 1.0]]],
)
def test_read_rejects_an_invalid_description(description: Any) -> None:
    with pytest.raises(ConfigError, match="not the nodes"):
        read(description)


def test_an_id_named_twice_is_refused() -> None:
    with pytest.raises(ConfigError, match="'a' twice"):
        read([["a", 1], ["a", 2]])


@pytest.mark.parametrize("weight", [1, 2, 1000])
def test_valid_weight_is_returned(weight: int) -> None:
    assert checked_weight(weight) == weight


@pytest.mark.parametrize("weight", [0, -1, -(2**70), 1001, 2**70])
def test_weight_out_of_range_is_rejected(weight: int) -> None:
    with pytest.raises(ConfigError, match="a weight must be an int from 1 to 1000, not"):
        checked_weight(weight)


@pytest.mark.parametrize("weight", [True, False, 1.0, 2.5, float("nan"), float("inf"), "1", None, b"1", [1]])
def test_non_int_weight_is_rejected(weight: Any) -> None:
    with pytest.raises(TypeError, match="a weight must be an int from 1 to 1000, not"):
        checked_weight(weight)


def test_node_count_must_be_a_positive_int() -> None:
    assert checked_count(10**9) == 10**9
    with pytest.raises(ConfigError, match="a number of nodes must be an int from 1, not 0"):
        checked_count(0)
    with pytest.raises(TypeError, match="a number of nodes must be an int from 1, not bool"):
        checked_count(True)
