"""When a session counts as silent: only after a whole lease in which one version was seen."""

from clusterkit.services.locks.lease import HOLD, WATCH, Observer


def test_a_session_is_silent_after_its_lease() -> None:
    observer = Observer()
    assert [observer.is_silent("a/1", 3, 10.0, now) for now in (50.0, 55.0, 60.1, 60.3)] == [False, False, False, True]


def test_each_renewal_begins_the_lease_again() -> None:
    observer = Observer()
    assert not any(observer.is_silent("a/1", second // 5, 10.0, float(second)) for second in range(100))


def test_forget_resets_the_observation_of_a_session() -> None:
    observer = Observer()
    observer.is_silent("a/1", 3, 10.0, 50.0)
    observer.forget("a/1")
    observer.forget("a/1")
    assert not observer.is_silent("a/1", 3, 10.0, 90.0)


def test_the_holder_gives_up_before_others_take_over() -> None:
    assert HOLD * 1.25 < WATCH


def test_an_observer_forgets_the_oldest_of_very_many_sessions():
    observer = Observer()
    for number in range(10_001):
        observer.is_silent(f"a/{number}", 1, 10.0, now=0.0)
    assert observer.is_silent("a/10000", 1, 10.0, now=11.0)
    assert not observer.is_silent("a/0", 1, 10.0, now=11.0)
