"""The register in which the holders of a class agree."""

import pytest

from clusterkit import NodeId, StoreError
from clusterkit.services.keyed.model.views import UNSETTLED, ViewEntry, Views, view_of

FORMAT_1 = b"\x94\x01\xc4\x02g1\xc4\x02b1\x81\xa3a/7\x94\xa1x\xc4\x01w\xcb@$\x00\x00\x00\x00\x00\x00\x00"


def entry(view):
    return ViewEntry(view, b"w", 10.0)


def views(**by_label):
    return Views(b"g1", b"b1", {label: entry(view) for label, view in by_label.items()})


@pytest.mark.stored
def test_format_1_is_read_and_written():
    stored = views(**{"a/7": "x"})
    assert (Views.unpack(FORMAT_1), stored.pack()) == (stored, FORMAT_1)
    assert Views.unpack(None) == Views()


def test_the_era_lasts_until_the_whole_generation_is_replaced():
    first = Views().changed("a", entry("x"), [], b"first change")
    empty = Views.unpack(first.changed("a", None, [], b"other change").pack())
    later = empty.changed("b", entry("y"), [], b"third change")
    assert (first.era, empty.era, later.era) == (b"first change",) * 3
    assert len({first.generation, empty.generation, later.generation}) == 3
    assert later._replace(generation=b"written anew").changed("b", None, [], b"final change").era == b"written anew"


def test_a_later_format_is_refused():
    with pytest.raises(StoreError) as caught:
        Views.unpack(b"\x91\x02")
    assert caught.value.reason == "format"


def test_a_view_depends_on_incarnations_and_weights_but_not_on_order():
    a, namesake, b = NodeId("a", "h", 1, 7), NodeId("a", "h", 1, 8), NodeId("b", "h", 2, 7)
    assert view_of([(a, 1), (b, 1)]) == view_of([(b, 1), (a, 1)])
    assert len({view_of([(a, 1)]), view_of([(namesake, 1)]), view_of([(a, 2)]), view_of([(a, 1), (b, 1)])}) == 4


def test_holders_agree_only_on_one_settled_view():
    assert views(a="x", b="x").is_agreed
    assert not any(other.is_agreed for other in (views(), views(a="x", b="y"), views(a=UNSETTLED, b=UNSETTLED)))


@pytest.mark.parametrize(
    ("before", "own", "gone", "expected"),
    [
        pytest.param(views(), entry("x"), [], (b"new", b"b1"), id="the first holder"),
        pytest.param(views(a="x"), entry("y"), [], (b"new", b"b1"), id="the only holder changes its view"),
        pytest.param(views(b="y"), entry("x"), [], (b"new", b"new"), id="a newcomer"),
        pytest.param(views(a="x", b="x"), entry("y"), [], (b"new", b"new"), id="an agreement ends"),
        pytest.param(views(a="x", b="y"), entry("y"), [], (b"new", b"b1"), id="an agreement begins"),
        pytest.param(views(a="x", b="y"), entry("x"), ["b"], (b"new", b"new"), id="a silent holder is removed"),
        pytest.param(views(a="x", b="y"), None, [], (b"new", b"b1"), id="a holder leaves"),
        pytest.param(views(a="x", b="y"), entry("x")._replace(renewal=1), [], (b"g1", b"b1"), id="a renewal"),
    ],
)
def test_a_barrier_is_set_whenever_another_holder_may_rely_on_its_lease(before, own, gone, expected):
    after = before.changed("a", own, gone, b"new")
    assert (after.generation[-len(expected[0]) :], after.barrier) == expected
    assert (after.entries.get("a"), "b" in after.entries) == (own, "b" in before.entries and not gone)
