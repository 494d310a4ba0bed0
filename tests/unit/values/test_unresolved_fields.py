"""A ``type=`` is refused if the annotation of a field cannot be resolved."""

from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum
from importlib import import_module
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypedDict

import pytest

from clusterkit import ConfigError, message, register_type
from clusterkit.core.values.typed import value_type_of
from clusterkit.services.store.limits import pack, unpack

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from http import HTTPStatus

LOADING = """
from dataclasses import dataclass
from typing import NamedTuple
from clusterkit.core.values.typed import value_type_of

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


@dataclass
class Notes:
    status: "Sequence[str]"
    counts: "Mapping[str, int] | None"


@dataclass
class Pairs:
    status: "Sequence[tuple[int, int]]"


@pytest.mark.parametrize("kind", [Order, Reply, Page, Pairs])
def test_an_unresolved_field_is_refused(kind):
    with pytest.raises(ConfigError, match=rf"status.*{kind.__name__}.*TYPE_CHECKING"):
        pack([], kind=value_type_of(list[kind]))


@pytest.mark.parametrize("kind", [Resolved, Marked, Registered, Notes])
def test_a_right_type_is_accepted(kind):
    assert pack([], kind=value_type_of(list[kind]))


def test_a_class_may_be_defined_between_the_declaration_and_the_first_write(monkeypatch):
    @dataclass
    class Early:
        price: "Late"  # noqa: F821

    kind = value_type_of(Early)
    monkeypatch.setitem(globals(), "Late", Decimal)
    assert unpack(pack(Early(Decimal(2)), kind=kind), kind=kind) == Early(Decimal(2))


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
