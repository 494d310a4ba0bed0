"""What the benchmarks share: taking turns, publishing a table, comparing runs, and the runner."""

import math
import sys
from argparse import Namespace

import pytest

from benchmarks import __main__ as runner
from benchmarks import headlines, ratios, report, servers
from benchmarks.report import TIMES
from benchmarks.side_by_side import Turns, rate, take_turns

PAGE = "before\n\n<!-- one -->\nold\n<!-- end -->\n\nbetween\n\n<!-- two -->\nkept\n<!-- end -->\n"


def output(**by_row):
    rows = [[row, "1", "1", report.ratio(value)] for row, value in by_row.items()]
    return f"<!-- store -->\n\n{report.markdown(['', 'clusterkit', 'etcd', 'ratio'], rows)}\n\n<!-- end -->\n"


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setattr(report, "PAGE", tmp_path / "page.md")
    report.PAGE.write_text(PAGE)
    return report.PAGE


async def test_turns_alternate_and_the_first_round_does_not_count():
    numbers = iter(range(100))

    async def later():
        return next(numbers)

    turns = await take_turns({"plain": lambda: next(numbers), "async": later}, 3)
    assert turns.results == {"plain": [3, 4, 7], "async": [2, 5, 6]}


def test_a_ratio_is_the_median_of_the_ratios_of_the_rounds():
    turns = Turns({"ours": [2, 40, 30], "theirs": [1, 20, 3]})
    assert turns.cells("ours", "theirs") == ["30.0", "3.00", f"2.00{TIMES}"]
    assert turns.cells("ours", "theirs", "ms", is_time=True) == ["30.0 ms", "3.00 ms", f"0.500{TIMES}"]
    assert turns.cells("ours", "missing") == ["30.0", "n/a", "n/a"]


async def test_callers_share_the_arguments():
    seen = []

    async def call(argument):
        seen.append(argument)

    assert await rate(call, range(10), math.inf, callers=3) > 0
    assert sorted(seen) == list(range(10))


def test_a_table_replaces_only_its_own_section_and_only_with_write(page, capsys):
    report.publish("one", r"| a\1 |", Namespace(write=False), ["etcd 3.4"])
    assert page.read_text() == PAGE
    printed = capsys.readouterr().out.strip()
    assert "etcd 3.4" in printed
    report.publish("one", r"| a\1 |", Namespace(write=True), ["etcd 3.4"])
    assert page.read_text() == PAGE.replace("<!-- one -->\nold\n<!-- end -->", printed)


@pytest.mark.parametrize(("name", "table"), [("three", "| 1 |"), ("one", "| 1 | n/a |")])
def test_a_table_without_markers_or_without_its_rival_is_not_written(page, name, table):
    with pytest.raises(SystemExit, match=name):
        report.publish(name, table, Namespace(write=True))
    assert page.read_text() == PAGE


def test_a_missing_rival_is_named_with_its_package(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit):
        servers.require("msgpack", "etcd", "no-such-distribution")
    first, second = capsys.readouterr().err.splitlines()
    assert "etcd-server" in first
    assert "[bench]" in second


def test_runs_agree_only_if_every_ratio_is_in_both_and_within_the_tolerance():
    first = output(put=1.0, get=1200.0)
    assert ratios.ratios_in(first)["store", "get", "ratio to etcd"] == 1200
    assert ratios.compare(first, output(put=1.15, get=1100.0))[1]
    for second in (output(put=1.16, get=1200.0), output(put=0.86, get=1200.0), output(get=1200.0)):
        text, agree = ratios.compare(first, second)
        [fault] = [line for line in text.splitlines() if line.startswith("- ")]
        assert "put" in fault
        assert not agree
    assert not ratios.compare("", "")[1]


def test_the_readme_gets_the_ratios_of_the_page_and_has_no_others():
    found = dict.fromkeys(headlines.HEADLINES.values(), 2.34)
    row = f"| durable writes | etcd | 9{TIMES}, 9{TIMES} |"
    assert headlines.readme_with(row, found) == row.replace("9", "2.3")
    with pytest.raises(ValueError, match="teleports"):
        headlines.readme_with(f"| teleports | etcd | 9{TIMES} |", found)


def test_the_runner_continues_after_a_failure(monkeypatch, tmp_path):
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "__init__.py").touch()
    (tmp_path / "benchmarks" / "bad.py").write_text("raise SystemExit(3)")
    (tmp_path / "benchmarks" / "good.py").write_text("import pathlib, sys; pathlib.Path(sys.argv[1]).touch()")
    monkeypatch.setattr(report, "ROOT", tmp_path)
    monkeypatch.setattr(runner, "BENCHMARKS", {name: runner.Benchmark(name, "rivals", 1) for name in ("bad", "good")})
    assert runner.run_all(["bad", "good"], sys.executable, write=True) == ["bad"]
    assert (tmp_path / "--write").exists()
