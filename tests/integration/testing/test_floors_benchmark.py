"""The benchmark of floors runs each feature through each interface, and fails if the wrong thing arrives."""

import asyncio
import subprocess
import sys
from argparse import Namespace

import numpy as np
import psutil
import pytest

from benchmarks import busy, report
from benchmarks.floors import __main__ as floors
from benchmarks.floors.contestant import TurnFailed
from benchmarks.floors.rows import FEATURES, WITH_GRPC, Row, all_rows, matching
from benchmarks.floors.timing import Operation, Timer, returns
from benchmarks.floors.values import Inbox, is_same, value_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it reads the processor clocks of other processes")


@pytest.fixture(autouse=True)
def idle_machine(monkeypatch):
    monkeypatch.setenv(busy.VARIABLE, "0")


def tables_of(*arguments):
    command = [sys.executable, "-m", "benchmarks.floors", "--rounds=1", "--seconds=0.001", *arguments]
    output = subprocess.check_output(command, cwd=report.ROOT, text=True)
    return [report.cells_of(table)[1:] for table in report.TABLE.findall(output)]


def test_one_row_ends_with_its_table():
    *_, [[name, *_, ratio]] = tables_of("put/client/dataclass")
    assert name == "`put/client/dataclass`"
    assert ratio.endswith(report.TIMES)


@pytest.mark.slow
@pytest.mark.parametrize("module", sorted({feature.module for feature in FEATURES.values()}))
def test_each_feature_runs_through_each_interface(module):
    rows = [
        str(Row(name, interface, feature.values[0]))
        for name, feature in FEATURES.items()
        for interface in feature.interfaces
        if feature.module == module
    ]
    measured, worst = tables_of(*rows)
    assert sorted(name.strip("`") for name, *_ in measured) == sorted(rows)
    ratios = sorted((float(ratio[:-1].replace(",", "")) for *_, ratio in measured), reverse=True)
    assert [float(ratio[:-1].replace(",", "")) for *_, ratio in worst] == ratios[:10]


@pytest.mark.slow
def test_grpc_and_another_tree_take_turns_too():
    tables = tables_of(WITH_GRPC[0], "get_many/client/small/over-member", f"--against={report.ROOT}")
    assert [len(table) for table in tables] == [2, 1, 2]
    assert all(report.NOT_MEASURED not in row for table in tables for row in table)


def test_a_text_selects_rows():
    assert {row.feature for row in matching("shard_")} == {"shard_write", "shard_read"}
    assert matching("put/child/models1k") == [Row("put", "child", "models1k")]
    assert matching("multicall/client/small") == []
    assert all(row in matching(str(row)) for row in all_rows())


async def test_a_wrong_result_fails_the_turn():
    pairs = value_of("pairs10k")
    operation = Operation(lambda: asyncio.sleep(0, [*map(list, pairs)]), returns(pairs))
    with pytest.raises(RuntimeError, match="differs"):
        await Timer(operation, 1, psutil.Process()).take_turn(0)


def test_arrays_and_buffers_are_compared_by_their_contents():
    assert is_same([np.arange(3.0)], [np.arange(3.0)])
    assert is_same([memoryview(b"a")], [b"a"])
    assert not is_same(np.arange(3), np.arange(3.0))
    assert not is_same([memoryview(b"a")], [b"b"])


@pytest.mark.parametrize(("messages", "is_right"), [(["small"] * 2, True), (["small"], False), (["model"] * 2, False)])
def test_an_inbox_notices_a_lost_or_wrong_message(messages, is_right):
    inbox = Inbox()
    for name in messages:
        inbox.take(value_of(name))
    assert inbox.holds("small", 2) == is_right


async def test_a_row_fails_with_this_tree_but_not_with_the_other():
    async def works(row, seconds):
        return 1.0

    async def fails(row, seconds):
        raise TurnFailed("AttributeError")

    row, options = Row("put", "member", "small"), Namespace(seconds=0, rounds=1, against="old")
    assert await floors.measure_row(row, {floors.OURS: fails, floors.FLOOR: works}, options) is None
    turns = await floors.measure_row(row, {floors.OURS: works, floors.FLOOR: works, floors.OTHER: fails}, options)
    assert turns.results.keys() == {floors.OURS, floors.FLOOR}


def test_a_failed_row_fails_the_run(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["floors", "lock/member"])
    monkeypatch.setattr(floors, "measure", lambda *_: asyncio.sleep(0, {}))
    with pytest.raises(SystemExit, match="lock/member/small"):
        floors.main()
