import pytest

from clusterkit import ConfigError
from clusterkit.jobs.model import cron
from clusterkit.jobs.model.cron_rules import Rule, interval_of, interval_text, misleading_step, rule_of

STORED = {
    "0 3 * * *": Rule("0 3 * * *"),
    "@every 1h30m": Rule("@every 1h30m"),
    "0 3 * * * (saved)": Rule("0 3 * * *", is_saved=True),
    "@daily (expires 1e-07)": Rule("@daily", expires=1e-7),
    "* * * * * * (saved, paused, expires 60.5)": Rule("* * * * * *", True, True, 60.5),
    "@daily (+soft)": Rule("@daily", needs="+soft"),
    "@daily (saved, expires 1.0, +queue=a.b +soft)": Rule("@daily", True, False, 1.0, "+queue=a.b +soft"),
}


@pytest.mark.parametrize(("text", "rule"), STORED.items())
@pytest.mark.stored
def test_a_stored_expression_keeps_its_meaning(text, rule):
    assert (rule_of(text), rule.text) == (rule, text)


def test_a_note_of_a_later_release_makes_the_timing_invalid():
    for text in ("0 3 * * * (saved, jitter 5)", "@every 5s (saved, jitter 5)"):
        with pytest.raises(ConfigError, match="jitter"):
            cron.following(rule_of(text).timing, "UTC", 0.0)


@pytest.mark.parametrize(
    ("seconds", "text"), [(1, "1s"), (10, "10s"), (90, "1m30s"), (7_200, "2h"), (86_401.25, "1d1.25s")]
)
def test_an_interval_is_written_in_units(seconds, text):
    assert (interval_text(seconds), interval_of(f"@every {text}")) == (f"@every {text}", seconds)


@pytest.mark.parametrize("timing", ["@every", "@every 5", "@every -5s", "@every 0.5s", "@every 99999d", "@every 1w"])
def test_a_wrong_interval_is_refused(timing):
    with pytest.raises(ConfigError, match="invalid interval"):
        interval_of(timing)


@pytest.mark.parametrize(
    ("expression", "named"),
    [
        ("*/90 * * * *", "every 90 minutes"),
        ("*/45 * * * *", "every 45 minutes"),
        ("5,0-59/120 * * * *", "every 120 minutes"),
        ("*/90 * * * * *", "every 90 seconds"),
        ("0 */36 * * *", "every 36 hours"),
        ("0 0 */45 * *", "every 45 days"),
        ("0 0 1 */18 *", "every 18 months"),
        ("0 0 * * */14", "every 14 days"),
    ],
)
def test_a_step_that_cannot_be_the_interval_is_named(expression, named):
    assert named in misleading_step(expression)


@pytest.mark.parametrize(
    "expression", ["*/7 * * * *", "*/30 */12 * * *", "*/60 */24 * * *", "5-50/45 * * * *", "@daily", "@every 90m"]
)
def test_other_steps_are_accepted(expression):
    assert misleading_step(expression) is None
