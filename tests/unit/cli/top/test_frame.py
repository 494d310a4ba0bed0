"""The frames of `clusterkit top`: computed from two snapshots, and drawn to fit the terminal."""

import json
from dataclasses import replace
from typing import Any

import pytest
from rich.console import Console

from clusterkit.cli.ask.output import plain
from clusterkit.cli.top.frame import Frame, Snapshot, allot, key_rows, make_frame
from clusterkit.cli.top.screen import draw


def ping(incarnation: int = 1) -> dict[str, Any]:
    return {"name": "alpha", "host": "127.0.0.1", "port": 1, "incarnation": incarnation, "ring": "r", "uptime": 61.0}


def member(name: str, state: str = "alive", *, me: bool = False) -> dict[str, Any]:
    where = {"name": name, "host": "127.0.0.1", "port": 7022, "incarnation": 7}
    return where | {"state": state, "share": 0.5, "rtt": None if me else 0.0005, "since": 3.0, "queue": 0, "self": me}


def link(name: str, sent: int, received: int = 0, *, queued: int = 0, role: str = "member") -> dict[str, Any]:
    counts = {"queued": queued, "unacked": 0, "waiting": 0, "sent": sent, "received": received}
    return {"name": name, "role": role, "open": True, "down": False, "why": ""} | counts


def actor(serial: int, name: str | None, handled: int, *, depth: int = 0, since: float | None = None) -> dict[str, Any]:
    state = {"depth": depth, "size": 0, "limit": 1000, "handler": "work" if since else None, "since": since}
    return {"serial": serial, "name": name, "kind": "Worker", "handled": handled, "suspended": False} | state


def looks(incarnation: int = 1) -> tuple[Snapshot, Snapshot]:
    return (
        Snapshot(10.0, ping(incarnation), [], [link("b", 100)], [actor(1, "a", 10), actor(2, "b", 0)]),
        Snapshot(
            12.0,
            ping(),
            [member("alpha", me=True), member("b", "down")],
            [link("b", 150, 20), link("c", 9, queued=4), link("cli-1", 9, role="client")],
            [actor(1, "a", 20, depth=2), actor(2, "b", 100, since=0.5), actor(3, None, 5, depth=900)],
        ),
    )


def names(rows: list[dict[str, Any]]) -> list[Any]:
    return [row["name"] for row in rows]


def test_rate_is_the_increase_divided_by_the_elapsed_time() -> None:
    frame = make_frame(*looks())
    assert [(row["name"], row["sent_rate"]) for row in frame.links] == [("b", 25.0), ("c", None), ("cli-1", None)]
    assert [(row["name"], row["rate"]) for row in frame.actors] == [("b", 50.0), ("a", 5.0), (None, None)]


def test_the_screen_puts_the_programs_actors_first_and_the_data_does_not() -> None:
    actors = [actor(1, "clusterkit.command", 900), actor(2, "mailer", 0), actor(3, None, 5)]
    frame = make_frame(None, Snapshot(1.0, ping(), actors=actors))
    key = {"key": "ada\x1b", "rate": 2.0, "handled": 9, "waiting": 0, "handler": None, "busy_for": None}
    keys = [*key_rows("Cart", {"member": "b", "keys": [key]}), *key_rows("Cart", {"member": "c", "error": "NodeDown"})]
    assert names(replace(frame, keys=keys).shown_actors) == [
        "Cart['ada\\x1b'] on b",
        None,
        "mailer",
        "clusterkit.command",
    ]
    assert names(frame.data["actors"]) == ["clusterkit.command", None, "mailer"]


def test_no_rates_are_computed_across_a_restart() -> None:
    frame = make_frame(*looks(incarnation=99))
    assert {row["sent_rate"] for row in frame.links} == {row["rate"] for row in frame.actors} == {None}


def test_first_snapshot_has_no_rates() -> None:
    assert make_frame(None, looks()[1]).actors[0]["rate"] is None


@pytest.mark.parametrize(
    ("sort", "actors", "links"),
    [
        ("rate", ["b", "a", None], ["b", "c", "cli-1"]),
        ("depth", [None, "a", "b"], ["c", "b", "cli-1"]),
        ("busy", ["b", None, "a"], ["b", "c", "cli-1"]),
        ("name", ["a", "b", None], ["b", "c", "cli-1"]),
    ],
)
def test_rows_are_sorted_by_the_chosen_column(sort: str, actors: list[Any], links: list[str]) -> None:
    frame = make_frame(*looks(), sort=sort)
    assert (names(frame.actors), names(frame.links)) == (actors, links)


def test_frame_converts_to_json() -> None:
    data = json.loads(json.dumps(plain(make_frame(*looks(), [event("MemberUp")]).data)))
    assert data["node"]["name"] == "alpha"
    assert data["members"][0]["address"] == "127.0.0.1:7022"
    assert data["events"][0]["ts"] == "1970-01-01T00:00:00.000Z"


def event(kind: str) -> dict[str, Any]:
    return {"at": 0.0, "type": kind, "node": "b", "host": "127.0.0.1", "port": 1}


@pytest.mark.parametrize("lines", range(30))
def test_available_lines_are_shared_fairly_between_sections(lines: int) -> None:
    wanted = [3, 0, 12, 5]
    given = allot(lines, wanted)
    assert sum(given) == min(lines, sum(wanted))
    assert all(0 <= some <= want for some, want in zip(given, wanted, strict=True))
    hungry = [some for some, want in zip(given, wanted, strict=True) if some < want]
    assert max(hungry, default=0) - min(hungry, default=0) <= 1


# -- drawing


def drawn(frame: Frame, height: int | None, width: int = 80, note: str = "") -> list[str]:
    console = Console(width=width, color_system=None, force_terminal=False)
    with console.capture() as captured:
        console.print(draw(frame, height, note))
    return [line.rstrip() for line in captured.get().splitlines()]


def crowd(count: int) -> Frame:
    before = Snapshot(0.0, ping())
    after = Snapshot(
        1.0,
        ping(),
        [member(f"member-{n}") for n in range(count)],
        [link(f"link-{n}", n) for n in range(count)],
        [actor(n, f"actor-{n}", n) for n in range(count)],
    )
    return make_frame(before, after, [event(f"Event{n}") for n in range(count)])


@pytest.mark.parametrize("count", [1, 3, 5, 100])
@pytest.mark.parametrize("height", [10, 24, 50])
def test_frame_fits_the_terminal(count: int, height: int) -> None:
    lines = drawn(crowd(count), height)
    assert len(lines) <= height
    assert all(len(line) <= 80 for line in lines)
    assert lines[0].startswith("alpha  ring r, up 1m")
    assert lines[-1].startswith("q quit")


def test_truncated_sections_show_their_row_counts() -> None:
    shown = "\n".join(drawn(crowd(100), 24))
    assert "MEMBER (5 of 100)" in shown
    assert "LINK (4 of 100)" in shown
    assert "ACTOR (5 of 100)" in shown
    assert "EVENT (4 of 100)" in shown
    assert "Event99" in shown, "of the events the last are shown"
    assert "Event0" not in shown


def test_empty_sections_are_omitted() -> None:
    shown = "\n".join(drawn(make_frame(None, Snapshot(0.0, ping(), [member("alpha", me=True)])), 24))
    assert "alpha *" in shown
    assert "LINK" not in shown
    assert "EVENT" not in shown


def test_without_a_height_all_rows_are_drawn_without_key_help() -> None:
    shown = "\n".join(drawn(crowd(40), None))
    assert "member-39" in shown
    assert "q quit" not in shown


def test_control_characters_in_notes_and_names_are_removed() -> None:
    look = Snapshot(0.0, ping() | {"name": "x\x1b[2J"}, [member("y\n\x1b[2J")])
    shown = drawn(make_frame(None, look), 24, note="lost\x1b[2J\nit")
    assert "\x1b" not in "".join(shown)
    assert "lost?[2J it" in shown[0]


def test_a_node_in_no_ring_and_an_unknown_share_are_shown() -> None:
    look = Snapshot(0.0, ping() | {"ring": "", "uptime": None}, [member("alpha", me=True) | {"share": None}])
    head, _, row, *_ = drawn(make_frame(None, look), 24)
    assert head.startswith("alpha  in no ring  1/1 alive")
    assert row.split()[4] == "-"
