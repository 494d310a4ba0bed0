"""Which workers a value of the key StopWorker may stop."""

import pytest

from clusterkit.portal.items import PortalItem
from clusterkit.portal.scheduler.records import Worker
from clusterkit.portal.scheduler.stop_orders import MAX_GAP, NO_READING, Reading, decide, unknown_names

ORDER = '{"taskName": "nap"}'


def reading(text=None, version="order", ttl=None, **versions):
    """Return a reading at time 0. The task of the worker ``nap_1`` is ``nap``."""
    item = None if text is None else PortalItem("StopWorker", text, version, ttl)
    return Reading(0.0, {name: Worker(name.partition("_")[0]) for name in versions}, versions, item)


@pytest.mark.parametrize("former", [None, "", "own data", '{"taskName": "other"}'])
@pytest.mark.parametrize("text", [ORDER, '{"workers": ["nap_1", "nap_2", "nap_3", "nap_1", "unknown"]}'])
def test_only_the_versions_from_before_the_order_count(former, text):
    last = reading(former, "former", nap_1="a", nap_2="b", other_1="c")
    named = decide(last, reading(text, nap_1="a", nap_2="again", nap_3="new", other_1="c"), MAX_GAP)
    assert named == {"nap_1": "a", "nap_2": "b", "nap_3": ""}


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        (ORDER, []),
        ('{"taskName": "npa"}', ["npa"]),
        ('{"workers": ["nap_1"]}', []),
        ('{"workers": ["nap-1", "nap_1", "nap-1", "nap"]}', ["nap-1", "nap"]),
    ],
)
def test_names_that_match_no_worker_are_found(text, unknown):
    assert unknown_names(text, reading(nap_1="a").workers) == unknown


def test_an_empty_or_unchanged_key_is_nothing_new():
    assert decide(NO_READING, reading(), 0.0) is None
    assert decide(NO_READING, reading(""), 0.0) is None
    assert decide(reading(ORDER, ttl=9.0), reading(ORDER, ttl=8.0), 0.0) is None


@pytest.mark.parametrize(
    ("last", "now"),
    [(NO_READING, 0.0), (reading(nap_1="a"), MAX_GAP + 0.1), (reading(ORDER, "before the import", nap_1="a"), 0.0)],
    ids=["first reading", "long gap", "same text"],
)
def test_an_order_of_unknown_age_is_ignored(last, now):
    verdict = decide(last, reading(ORDER, nap_1="a"), now)
    assert isinstance(verdict, str)
    assert "may be older" in verdict


@pytest.mark.parametrize(
    "text",
    [
        "nap",
        "{",
        '["nap_1"]',
        '{"taskName": 1}',
        '{"taskName": "nap", "threadCount": "1"}',
        '{"taskName": "nap", "workers": ["nap_1"]}',
        '{"workers": []}',
        '{"workers": "nap_1"}',
        '{"workers": ["nap_1", []]}',
        '{"workers": ["\\ud800"]}',
    ],
)
def test_any_other_text_is_no_order(text):
    verdict = decide(reading(nap_1="a"), reading(text, nap_1="a"), 0.0)
    assert isinstance(verdict, str)
    assert "neither" in verdict
