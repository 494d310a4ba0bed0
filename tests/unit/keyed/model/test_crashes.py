"""The backoff of a key that keeps crashing."""

from clusterkit.services.keyed.model.crashes import CrashHistory


def test_pauses_double_up_to_a_minute_per_key() -> None:
    history = CrashHistory()
    assert [history.add("ada", "boom", 0.0).pause for _ in range(10)] == [0, 0, 1, 2, 4, 8, 16, 32, 60, 60]
    history.add("bob", "boom", 0.0)
    assert list(history.given_up(0.0)) == list(history.given_up(59.9)) == ["ada"]
    assert history.blocking("ada", 60.0) is history.blocking("eve", 0.0) is None


def test_crash_count_resets_after_a_quiet_period() -> None:
    history = CrashHistory()
    history.add("ada", "boom", 0.0)
    history.add("bob", "boom", 1.0)
    history.forget_old(120.0)
    assert [history.add(key, "boom", 120.0).times for key in ("ada", "bob")] == [1, 2]
