"""The log of a service says where an error was raised, on one line and without source code or causes."""

import asyncio
import logging

import pytest

from clusterkit import ConfigError
from clusterkit.base.identity import check_name
from clusterkit.cli.run.node import _OneLine


def line_of(error):
    fields = {"msg": "it has failed", "levelname": "ERROR", "exc_info": (type(error), error, None)}
    return _OneLine().format(logging.makeLogRecord(fields))


def connect():
    try:
        raise ValueError("the-password")
    except ValueError as error:
        raise LookupError("the-password\nerror: forged") from error


def test_the_line_has_the_calls_innermost_first_and_no_text_of_the_error():
    with pytest.raises(LookupError) as raised:
        connect()
    line = line_of(raised.value)
    assert line.startswith(
        f"error: it has failed; at {__file__}:{connect.__code__.co_firstlineno + 4} in connect, from"
    )
    assert "the-password" not in line


async def test_the_line_follows_a_task_group_into_its_task():
    async def work():
        connect()

    with pytest.raises(ExceptionGroup) as raised:
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
    assert "in connect, from" in line_of(raised.value)


def test_a_deep_error_keeps_both_ends():
    def descend(depth):
        return descend(depth - 1) if depth else connect()

    with pytest.raises(LookupError) as raised:
        descend(200)
    line = line_of(raised.value)
    assert ("in connect" in line, "in test_a_deep_error" in line, line.count(__file__)) == (True, True, 16)


def test_our_own_code_is_named_only_if_there_is_no_other():
    with pytest.raises(ConfigError) as raised:
        check_name("a@b", "group")
    assert "identity.py" not in line_of(raised.value)
    assert "identity.py" in line_of(raised.value.with_traceback(raised.tb.tb_next))


def test_a_file_name_stays_on_the_line():
    with pytest.raises(ZeroDivisionError) as raised:
        eval(compile("1 / 0", "x\nerror: forged", "eval"))
    assert line_of(raised.value).isprintable()


@pytest.mark.parametrize("error", [None, ValueError("never raised")])
def test_an_error_without_a_traceback_has_no_place(error):
    assert "; at" not in line_of(error)
