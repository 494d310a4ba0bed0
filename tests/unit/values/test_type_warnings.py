"""The warnings about a ``type=`` whose values may be read as another class than was written."""

from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum
from importlib import import_module
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypedDict

import pytest

from clusterkit import CacheGroup, message, register_type
from clusterkit.store.limits import pack, unpack
from clusterkit.system.logs import PROCESS_WARNINGS
from clusterkit.testing import SimCluster
from clusterkit.values.typed import value_type_of

if TYPE_CHECKING:
    from http import HTTPStatus

LOADING = """
from dataclasses import dataclass
from typing import NamedTuple
from clusterkit.kernel.value_types import declare_type

@dataclass
class Basket:
    lines: list["Line"]

kind = declare_type(Basket)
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
def test_an_unresolved_field_has_a_warning(kind):
    [warning] = value_type_of(list[kind]).warnings
    assert all(word in warning for word in (kind.__name__, "status", "TYPE_CHECKING"))


@pytest.mark.parametrize("kind", [Resolved, Marked, Registered])
def test_a_right_type_has_no_warning(kind):
    assert value_type_of(kind).warnings == []


def test_a_class_may_be_defined_between_the_declaration_and_the_first_write(monkeypatch):
    @dataclass
    class Early:
        price: "Late"  # noqa: F821

    kind = value_type_of(Early)
    monkeypatch.setitem(globals(), "Late", Decimal)
    assert unpack(pack(Early(Decimal(2)), kind=kind), kind=kind) == Early(Decimal(2))


@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize(
    "declare",
    [
        lambda node, name, kind: node.store(name, type=kind),
        lambda node, name, kind: node.topic(name, type=kind),
        lambda node, name, kind: CacheGroup(node, name, str, type=kind),
    ],
    ids=["store", "topic", "cache"],
)
async def test_each_warning_is_logged_once_at_the_declaration(declare, caplog):
    PROCESS_WARNINGS.reset()
    async with SimCluster(1) as sim:
        declare(sim["a"], "first", Reply | Order)
        declare(sim["a"], "second", list[Reply])
        warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
        assert sorted(("Reply" in text, "Order" in text) for text in warnings) == [(False, True), (True, False)]


@pytest.mark.parametrize(("later", "count"), [("class Line(NamedTuple): count: int", 0), ("", 1)])
def test_a_module_that_is_still_loading_is_judged_at_the_first_use(later, count, tmp_path, monkeypatch, caplog):
    name = f"loading_models_{count}"
    (tmp_path / f"{name}.py").write_text(LOADING + later)
    monkeypatch.syspath_prepend(tmp_path)
    PROCESS_WARNINGS.reset()
    module = import_module(name)
    assert caplog.messages == []
    pack(module.Basket([]), kind=module.kind)
    assert ["lines" in text for text in caplog.messages] == [True] * count
