"""What the benchmarks share: taking turns, publishing a table, comparing runs, and the runner."""

import math
import os
from argparse import Namespace
from itertools import count

import pytest

from benchmarks import __main__ as runner
from benchmarks import busy, headlines, ratios, report, servers
from benchmarks.message_path import python_rivals
from benchmarks.report import TIMES
from benchmarks.side_by_side import Comparison, Turns, rate, rate_in_batches, rows_of, table_of, take_turns

PAGE = "before\n\n<!-- one -->\nold\n<!-- end -->\n\nbetween\n\n<!-- two -->\nkept\n<!-- end -->\n"


def output(**by_row):
    rows = [[row, "1", "1", report.ratio(value)] for row, value in by_row.items()]
    return f"<!-- store -->\n\n{report.markdown(['', 'clusterkit', 'etcd', 'ratio'], rows)}\n\n<!-- end -->\n"


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setattr(report, "PAGE", tmp_path / "page.md")
    report.PAGE.write_text(PAGE)
    return report.PAGE


@pytest.fixture
def samples(monkeypatch):
    """The use of the machine that each measurement will find, in percent of a core."""
    remaining = []
    monkeypatch.setattr(busy, "other_use", lambda: remaining.pop(0))
    monkeypatch.setattr(os, "environ", {name: value for name, value in os.environ.items() if name != busy.VARIABLE})
    return remaining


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
    assert f"etcd 3.4; on {report.processor()}:" in printed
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


def test_the_chart_shows_the_fastest_rival_whether_it_wins_or_loses(monkeypatch):
    put, get = (headlines.Headline(name, "store", name) for name in ("put", "get"))
    monkeypatch.setattr(headlines, "CAPABILITIES", {"Store": [put, get]})
    page = output(**{"put, against Redis": 2.0, "put, against pipelined Redis": 0.25, "put twice": 0.1, "get": 2.34})
    assert headlines.results_in(page) == {"Store": [("put", "pipelined Redis", 0.25), ("get", "etcd", 2.34)]}


def test_each_rival_gets_a_column_and_keeps_its_ratio(capsys):
    rows = [
        ["put, against etcd", "6", "3", report.ratio(2)],
        ["lock, against Consul", "1", "n/a", "n/a"],
        ["put, against Redis", "6", "12", report.ratio(0.5)],
        ["get, against Redis", "1,200", "1", report.ratio(1200)],
    ]
    report.publish("store", table_of("rate", rows), Namespace(write=False))
    printed = capsys.readouterr().out
    assert [report.cells_of(table) for table in report.TABLE.findall(printed)] == [
        [
            ["rate", "clusterkit", "etcd", "Redis"],
            ["put", "6", f"3 (2.00{TIMES})", f"12 (0.500{TIMES})"],
            ["get", "1,200", "", f"1 (1,200{TIMES})"],
        ],
        [["rate", "clusterkit", "Consul"], ["lock", "1", "n/a (n/a)"]],
    ]
    in_rows = ratios.ratios_in(f"<!-- store -->\n{table_of('rate', rows)}\n<!-- end -->")
    assert ratios.ratios_in(printed) == pytest.approx(in_rows, nan_ok=True)
    assert report.by_rival(table_of("rate", rows[:2])) == table_of("rate", rows[:2])


def test_the_readme_quotes_the_ratio_to_its_rival(monkeypatch):
    monkeypatch.setattr(headlines, "README_ROWS", [headlines.ReadmeRow("Puts", "store", "put", "etcd")])
    rows = [["put twice", "1", "", f"2 (0.5{TIMES})"], ["put", "8,000", f"1,000 (8{TIMES})", f"4,000 (2.1{TIMES})"]]
    page = f"<!-- store -->\n{report.markdown(['', 'clusterkit', 'Redis', 'etcd'], rows)}\n<!-- end -->\n"
    readme = "| a |\n\n## Speed\n\nWords.\n\n| old |\n|---|\n| 9 |\n\n## Limits\n\n| b |\n"
    assert headlines.readme_with(readme, page).splitlines() == [
        *("| a |", "", "## Speed", "", "Words.", ""),
        "| | rival | ratio |",
        "|---|---|--:|",
        f"| Puts | etcd | 2.1{TIMES} |",
        *("", "## Limits", "", "| b |"),
    ]
    with pytest.raises(ValueError, match="Speed"):
        headlines.readme_with("## Speed\n\n## Limits\n\n| b |\n", page)
    with pytest.raises(ValueError, match="README_ROWS"):
        headlines.readme_with(readme, output(get=1.0))


def test_a_capability_is_left_out_only_if_its_table_was_never_measured(monkeypatch):
    monkeypatch.setattr(headlines, "CAPABILITIES", {"Store": [headlines.Headline("put", "store", "put")]})
    assert headlines.results_in("<!-- store -->\n<!-- end -->\n") == {}
    with pytest.raises(ValueError, match="put"):
        headlines.results_in(output(get=1.0))


def test_a_busy_machine_causes_one_warning_and_is_named_with_the_table(samples, capsys):
    samples.append(140)
    report.parser(None).parse_args([])
    assert "140 %" in capsys.readouterr().err
    assert "BUSY" in report.machine()
    report.parser(None).parse_args([])  # as a child process does, which inherits the result
    assert not capsys.readouterr().err


def test_a_run_that_will_be_published_waits_for_an_idle_machine(samples, capsys):
    samples += [140, busy.LIMIT + 1, 3]
    assert report.parser(None).parse_args(["--write"]).write
    assert "idle at the start (3 %" in report.machine()
    assert not capsys.readouterr().err


def test_a_run_on_a_machine_that_stays_busy_is_not_published(samples):
    samples += [140] * busy.SAMPLES_BEFORE_REFUSING
    with pytest.raises(SystemExit, match="140 %"):
        report.parser(None).parse_args(["--write"])


async def test_each_rival_gets_a_row_and_a_shared_turn_is_taken_once_per_round():
    taken = []

    def shared():
        taken.append(None)
        return 4

    comparisons = [
        Comparison("put", lambda: 2, {"Redis": lambda: 1, "etcd": shared}),
        Comparison("delay", lambda: 2, {"etcd": shared}, "ms"),
    ]
    assert await rows_of(comparisons, 2) == [
        ["put, against Redis", "2.00", "1.00", f"2.00{TIMES}"],
        ["put, against etcd", "2.00", "4.00", f"0.500{TIMES}"],
        ["delay, against etcd", "2.00 ms", "4.00 ms", f"2.00{TIMES}"],
    ]
    assert len(taken) == 3  # with the round of warm-up


async def test_a_batch_counts_as_all_of_its_arguments(monkeypatch):
    batches = []
    monkeypatch.setattr("benchmarks.side_by_side.time", Namespace(perf_counter=lambda: len(batches)))

    async def call(batch):
        batches.append(batch)

    assert await rate_in_batches(call, count(), 2, size=3) == 3
    assert batches == [[0, 1, 2], [3, 4, 5]]


def test_the_runner_continues_after_a_failure(monkeypatch, tmp_path):
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "__init__.py").touch()
    (tmp_path / "benchmarks" / "bad.py").write_text("raise SystemExit(3)")
    (tmp_path / "benchmarks" / "good.py").write_text("import pathlib, sys; pathlib.Path(sys.argv[1]).touch()")
    monkeypatch.setattr(report, "ROOT", tmp_path)
    monkeypatch.setattr(runner, "BENCHMARKS", {name: runner.Benchmark(name, "rivals", 1) for name in ("bad", "good")})
    assert runner.run_all(["bad", "good"], write=True) == ["bad"]
    assert (tmp_path / "--write").exists()


@pytest.mark.parametrize("in_batches", [False, True])
async def test_a_wrong_reply_fails_the_comparison_of_calls(in_batches):
    async def reverse(request):
        return request[::-1]

    with pytest.raises(RuntimeError, match="reply"):
        await python_rivals.measure(reverse, python_rivals.LOADS["64 callers"], 0.01, in_batches=in_batches)
