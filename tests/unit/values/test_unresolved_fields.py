"""A ``type=`` is refused if the annotation of a field cannot be resolved."""

from dataclasses import dataclass
from enum import StrEnum
from importlib import import_module
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypedDict

import pytest

from clusterkit import CacheGroup, ConfigError, message, register_type
from clusterkit.store.limits import pack, unpack
from clusterkit.testing import SimCluster
from clusterkit.values.typed import value_type_of

if TYPE_CHECKING:
    from http import HTTPStatus

LOADING = """
from dataclasses import dataclass
from typing import NamedTuple
from clusterkit.values.typed import value_type_of

@dataclass
class Basket:
    lines: list["Line"]

kind = value_type_of(Basket)
"""


@dataclass
class Order:
    class Status(StrEnum):
        PAID = "paid"

    status: "Status"


class Reply(NamedTuple):
    status: "HTTPStatus"


class Page(TypedDict):
    status: "HTTPStatus"


@dataclass
class Resolved:
    class Status(StrEnum):
        PAID = "paid"

    usual: ClassVar["HTTPStatus"]
    status: "Resolved.Status"
    parent: "Resolved | None"


@message
@dataclass
class Marked:
    class Status(StrEnum):
        PAID = "paid"

    status: "Status"


@dataclass
class Registered:
    status: "HTTPStatus"


register_type(Registered, pack=repr, unpack=str)


@pytest.mark.parametrize("kind", [Order, Reply, Page])
def test_an_unresolved_field_is_refused(kind):
    with pytest.raises(ConfigError, match=rf"status.*{kind.__name__}.*TYPE_CHECKING"):
        value_type_of(list[kind])


@pytest.mark.parametrize("kind", [Resolved, Marked, Registered])
def test_a_right_type_is_accepted(kind):
    assert pack([], kind=value_type_of(list[kind]))


@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize(
    "declare",
    [
        lambda node, kind: node.store("orders", type=kind),
        lambda node, kind: node.topic("orders", type=kind),
        lambda node, kind: CacheGroup(node, "orders", str, type=kind),
    ],
    ids=["store", "topic", "cache"],
)
async def test_the_declaration_raises_the_error(declare):
    async with SimCluster(1) as sim:
        with pytest.raises(ConfigError, match="Order"):
            declare(sim["a"], Order | None)


def test_a_module_that_is_still_loading_is_judged_at_the_first_use(tmp_path, monkeypatch):
    (tmp_path / "whole_models.py").write_text(LOADING + "class Line(NamedTuple): count: int")
    (tmp_path / "broken_models.py").write_text(LOADING)
    monkeypatch.syspath_prepend(tmp_path)
    whole, broken = import_module("whole_models"), import_module("broken_models")
    packed = pack(whole.Basket([whole.Line(2)]), kind=whole.kind)
    assert unpack(packed, kind=whole.kind).lines[0].count == 2
    with pytest.raises(ConfigError, match="lines"):
        pack(broken.Basket([]), kind=broken.kind)
    with pytest.raises(ConfigError, match="lines"):
        unpack(packed, kind=broken.kind)
