"""The commands show children under their parent, and the silence of a child is only a warning."""

from unittest.mock import Mock

import click
import pytest
from rich.console import Console

from clusterkit.cli.commands import check
from clusterkit.cli.commands.ring import addressed, show_members
from clusterkit.cli.commands.status import show_status
from clusterkit.cli.top.frame import Snapshot, make_frame
from clusterkit.cli.top.screen import draw
from clusterkit.node.admin.status import health
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.rows import BlockedLoops


def member(name, **more):
    known = {"name": name, "host": "h", "port": 1, "incarnation": 7, "state": "alive", "ready": True, "why": ""}
    return known | {"since": 3.0, "share": 0.25, "rtt": None, "queue": 0, "self": False} | more


def reporting(name, **more):
    rows = [{"name": "actors", "fine": "none crashed", "problems": [], "left_out": 0}]
    return member(name, **{"version": "1.0", "unreached": {}, "rows": rows} | more)


def status_of(*members):
    return health.judge("shop", "shop-1", members)


def states(status):
    return {row["name"]: row["state"] for row in status["rows"]}


FAMILIES = [
    member("shop-0", parent="[red]gone"),
    member("shop-1", parent="shop-4"),
    member("shop-2", self=True),
    member("shop-3", parent="shop-2"),
    member("shop-4"),
    member("shop-5", parent="shop-1"),  # its parent has ended, and a child of another parent has taken that name
]
LISTED = ["shop-2 *", "- shop-3", "shop-4", "- shop-1", "shop-0 (child of [red]gone)", "shop-5 (child of shop-1)"]


def test_members_lists_children_under_their_parent():
    lines = show_members([addressed(row) for row in FAMILIES]).splitlines()
    assert [line.partition("h:1")[0].strip() for line in lines[1:7]] == LISTED


def test_top_lists_children_under_their_parent():
    console = Console(width=120, color_system=None)
    with console.capture() as captured:
        console.print(draw(make_frame(None, Snapshot(1.0, {"name": "shop-2", "ring": "shop"}, FAMILIES)), None))
    assert [line.partition("h:1")[0].strip() for line in captured.get().splitlines()[2:8]] == LISTED


def test_status_lists_the_children_of_each_parent():
    status = status_of(reporting("shop-1"), reporting("shop-2"), reporting("shop-3", parent="shop-1"))
    assert "ok    processes  children of shop-1: shop-3" in click.unstyle(show_status(status))
    parents = [(row["name"], row.get("parent", "no field")) for row in status["members"]]
    assert parents == [("shop-1", "no field"), ("shop-3", "shop-1"), ("shop-2", "no field")]
    assert "processes" not in states(status_of(reporting("shop-1")))


@pytest.mark.parametrize(
    "child",
    [
        member("shop-2", parent="shop-1", silent="no answer"),
        member("shop-2", parent="shop-1", silent="no answer", state="suspect"),
        reporting("shop-2", parent="shop-1", state="suspect", unreached={"shop-1": "suspect"}),
    ],
    ids=["alive", "suspect", "answers again"],
)
def test_a_busy_child_is_only_a_warning(child):
    status = status_of(reporting("shop-1", unreached={"shop-2": "no link"}), child)
    assert states(status) == {"members": "ok", "processes": "warn", "actors": "ok", "versions": "ok"}
    assert (status["well"], status["attention"]) == (True, [])
    assert [problem["node"] for problem in status["rows"][1]["problems"]] == ["shop-2"]


@pytest.mark.parametrize(("why", "is_well"), [("suspect", True), ("no link to h:1 (refused)", False)])
def test_a_child_that_answers_may_be_suspected_but_must_be_reachable(why, is_well):
    status = status_of(reporting("shop-1", unreached={"shop-2": why}), reporting("shop-2", parent="shop-1"))
    assert status["well"] is is_well


def test_a_child_that_is_down_is_a_failure():
    status = status_of(reporting("shop-1"), member("shop-2", parent="gone", state="down", silent="refused"))
    assert states(status)["members"] == "fail"


def test_a_busy_child_does_not_hide_a_silent_member():
    child = member("shop-3", parent="shop-1", silent="no answer")
    status = status_of(reporting("shop-1"), member("shop-2", silent="no answer"), child)
    assert states(status) == {"members": "fail", "processes": "warn", "actors": "part", "versions": "ok"}


@pytest.mark.parametrize(
    ("state", "more", "agrees"),
    [
        ("alive", {"parent": "a"}, True),
        ("suspect", {"parent": "a"}, True),
        ("down", {"parent": "a"}, False),
        ("suspect", {}, False),
    ],
)
def test_check_leaves_out_only_busy_children(state, more, agrees):
    seen = {"a": {"state": "alive"}, "b": {"state": state}}
    view = {"name": "a", "ring": "r", "digest": "d", "members": seen, "reaches": {}}
    result = check.judge([view], {"b": "no answer"}, "a", [member("a"), member("b", state=state, **more)])
    assert (result["agree"], result.get("busy")) == (agrees, ["b"] if agrees else None)
    assert ("[warn]" in check.show_check(result)) is agrees


@pytest.mark.parametrize(("parent", "is_harmless"), [("shop-1", True), ("", False)])
async def test_a_blocked_loop_only_warns_in_a_child(parent, is_harmless):
    node = Mock()
    node.ring.member.return_value.parent = parent
    row = BlockedLoops(node)
    event, on_lag = node.kernel.telemetry.attach.call_args.args
    on_lag(event, {"seconds": 200.0}, {"task": None, "handler": "predict", "server": "model", "cause": "blocked"})
    assert [problem.harmless for problem in row.problems(0.0, Thresholds())] == [is_harmless]
