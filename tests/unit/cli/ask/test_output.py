"""Answers: as JSON for programs, as a table for people."""

import io
import json
from datetime import UTC, datetime
from typing import Any

import click
import pytest

from clusterkit.base.text import one_line
from clusterkit.cli.ask.output import plain, print_answer, print_failure, to_json


def test_output_is_json_in_a_pipe_unless_a_table_is_requested(capsys: pytest.CaptureFixture[str]) -> None:
    print_answer([1], str, "auto")
    print_answer([1], str, "json")
    print_answer([1], str, "table")
    first, second, third = capsys.readouterr().out.splitlines()
    assert json.loads(first) == json.loads(second) == {"ok": True, "data": [1]}
    assert third == "[1]"


def test_control_characters_are_removed_from_messages(capsys: pytest.CaptureFixture[str]) -> None:
    assert one_line("a\x1b[2J\nb\t c") == "a?[2J b c"
    print_failure("two\nlines\x07")
    assert capsys.readouterr().err == "clusterkit: two lines?\n"


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (b"\xffbytes", "\\xffbytes"),
        (float("inf"), "inf"),
        (datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02T00:00:00+00:00"),
        ({b"k": (1, {2.5: None})}, {"k": [1, {"2.5": None}]}),
        ({1, 2}, [1, 2]),
    ],
)
def test_plain_converts_any_value_to_json(value: Any, said: Any) -> None:
    assert plain(value) == said
    assert json.loads(json.dumps(plain(value))) == said


def test_colours_can_be_switched_off(capsys: pytest.CaptureFixture[str]) -> None:
    print_failure("bad", "do this", color=True)
    assert click.unstyle(coloured := capsys.readouterr().err) != coloured
    print_failure("bad", "do this", color=False)
    assert capsys.readouterr().err == "clusterkit: bad\nhint: do this\n"


def test_an_incarnation_is_exact_for_readers_that_round_numbers() -> None:
    incarnation = 922_337_203_685_477_501
    printed = json.dumps(plain({"members": [{"incarnation": incarnation, "port": 7022}]}))
    [member] = json.loads(printed, parse_int=float)["members"]  # as JavaScript and jq do
    assert int(member["incarnation"]) == incarnation
    assert plain({"incarnation": 7, "answer": 1 << 60}) == {"incarnation": 7, "answer": 1 << 60}


def test_json_keeps_unicode_letters_and_escapes_control_characters() -> None:
    value = {"名前": "Zoë 🙂 می\u200cروم", "bad": "\x1b\x7f\x9b\u2028\u202e\ud800\U000e0001"}
    text = to_json(value)
    assert value["名前"] in text
    assert text.partition('"bad"')[2].isascii()
    assert text.partition('"bad"')[2].isprintable()
    assert json.loads(text) == value


def test_json_loses_nothing_on_a_terminal_without_utf8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(io.BytesIO(), "latin-1"))
    assert to_json(["é", "日"]) == '["\\u00e9", "\\u65e5"]'
