"""`clusterkit start`: its messages about members, and the loading of apps."""

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.cli.run.node import _change_of, _print_joined, load_app
from clusterkit.core.gossip.members import Member, State

ONE = Member(NodeId("a", "127.0.0.1", 7022, 1))
TWO = Member(NodeId("a", "127.0.0.1", 7022, 2))
DOWN = Member(NodeId("a", "127.0.0.1", 7022, 1), State.DOWN)


@pytest.mark.parametrize(
    ("before", "after", "news"),
    [
        (None, ONE, "joined from 127.0.0.1:7022"),
        (ONE, ONE, ""),
        (ONE, Member(ONE.node, meta={"store": 1}), ""),
        (ONE, Member(ONE.node, State.LEFT), ""),
        (Member(ONE.node, State.SUSPECT), ONE, ""),
        (ONE, DOWN, "is down"),
        (DOWN, DOWN, ""),
        (DOWN, ONE, "is back"),
        (DOWN, TWO, "restarted"),
        (ONE, TWO, "restarted"),
        (ONE, None, "left"),
        (DOWN, None, "left"),
    ],
)
def test_member_changes_are_described(before: Member | None, after: Member | None, news: str) -> None:
    assert _change_of(before, after) == news


def test_suggested_start_command_has_a_parsable_ipv6_address(capfd: pytest.CaptureFixture[str]) -> None:
    me = NodeId("a", "fe80::1%eth0", 7022, 1)
    ring = type("Ring", (), {"nodes": [me], "__len__": lambda _: 1})()
    node: Any = SimpleNamespace(id=me, ring=ring)
    _print_joined(node, SimpleNamespace(ring="demo", command="start"))  # type: ignore[arg-type]
    told = "".join(capfd.readouterr())
    assert "start NAME@[fe80::1%eth0]:0 --ring demo --seed [fe80::1%eth0]:7022" in told
    assert str(NodeId.parse("NAME@[fe80::1%eth0]:0")) in told


def test_an_app_is_found_in_the_current_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "my_app_of_this_test.py").write_text("async def main(node): ...\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert load_app("my_app_of_this_test:main").__module__ == "my_app_of_this_test"
