"""`WarningLimit` allows a warning once for each key or interval, in bounded memory."""

import logging

from clusterkit.base.system.logs import warn_once
from clusterkit.base.warning_limit import WarningLimit


def test_each_key_is_allowed_once_until_a_reset():
    limit = WarningLimit()
    assert [limit.allows(key) for key in "abab"] == [True, True, False, False]
    assert ("a" in limit, "c" in limit) == (True, False)
    limit.reset()
    assert limit.allows("a")


def test_a_refused_warning_does_not_extend_the_interval():
    limit = WarningLimit(interval=10.0)
    assert [second for second in range(25) if limit.allows(now=second)] == [0, 10, 20]


def test_the_oldest_key_is_forgotten():
    limit = WarningLimit(size=2)
    assert [limit.allows(key) for key in "abcba"] == [True, True, True, False, True]


def test_a_process_logs_once_for_the_same_arguments_or_key(caplog):
    logger = logging.getLogger("clusterkit.jobs")
    for name in "aab":
        warn_once(logger, "by arguments: %s", name)
        warn_once(logger, "by key: %s", name, key=1)
    assert caplog.messages == ["by arguments: a", "by key: a", "by arguments: b"]
