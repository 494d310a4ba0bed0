"""Users' text in a log stays on its line, and has no control characters."""

import logging
import re
from pathlib import Path

import pytest

import clusterkit.node.node
from clusterkit.base.system.logs import LOGGERS, MULTILINE
from clusterkit.cli.run.node import _OneLine, say

EVIL = "x\x1b[31m\r\nFORGED\u2028\x85\n\nFORGED"
logger = logging.getLogger("clusterkit.cache")


def lines_of(caplog):
    lines = logging.Formatter().format(caplog.records[-1]).split("\n")
    assert all(line.isprintable() and not line.startswith("FORGED") for line in lines)
    return lines


def test_every_logger_of_the_package_is_protected():
    sources = "".join(path.read_text() for path in Path(clusterkit.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'getLogger\("clusterkit\.?([\w.]*)"\)', sources)) <= set(LOGGERS)
    assert "getLogger(__name__)" not in sources


def test_a_message_is_one_line(caplog):
    logger.warning("100%% of %s: %s", "größe", ValueError(EVIL))
    [line] = lines_of(caplog)
    assert line.startswith("100% of größe: x")


def test_intended_continuation_lines_are_indented(caplog):
    logger.warning("%s\n  a frame", EVIL, extra=MULTILINE)
    assert lines_of(caplog)[-1] == "  a frame"


@pytest.mark.parametrize("wrap", [lambda error: error, lambda error: ExceptionGroup(EVIL, [error])])
def test_a_traceback_keeps_its_frames_and_its_exception(caplog, wrap):
    error = ValueError(EVIL)
    error.add_note(EVIL)
    try:
        raise wrap(error) from OSError(EVIL)
    except Exception as raised:
        logger.exception("failed")
        assert caplog.records[-1].exc_info[1] is raised  # noqa: PT017
    assert any(__file__ in line for line in lines_of(caplog))


def test_a_harmless_record_is_unchanged(caplog):
    logger.warning("key %s", "größe")
    assert (caplog.records[-1].msg, caplog.records[-1].args) == ("key %s", ("größe",))


def test_start_cleans_what_the_app_logs_and_what_it_prints(capsys):
    assert _OneLine().format(logging.makeLogRecord({"msg": EVIL, "levelname": "ERROR"})).isprintable()
    say(EVIL)
    assert capsys.readouterr().out.removesuffix("\n").isprintable()


def test_a_cleaned_record_keeps_its_message_for_grouping_and_has_clean_fields(caplog):
    text = "100%% of %.80r, %d and %s"
    logger.warning(text, EVIL, 3, ValueError(EVIL), extra={"job_id": EVIL})
    record = caplog.records[-1]
    assert len(lines_of(caplog)) == 1
    assert (record.msg, record.args[:2]) == (text, (EVIL, 3))
    assert record.job_id.isprintable()


def test_an_object_with_a_hostile_repr_is_still_one_line(caplog):
    logger.warning("%r", type("Hostile", (), {"__repr__": lambda _: EVIL})())
    assert len(lines_of(caplog)) == 1
