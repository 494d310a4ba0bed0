"""A worker's lifecycle follows a plain model, for all options of its task and all sequences of exits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.portal.scheduler.lifecycle import Action, Lifecycle
from clusterkit.portal.scheduler.tasks import Restart, Task

# The exit code (None for a failed start), the seconds that the process runs, and how often that happens in a row.
RUNS = st.tuples(st.sampled_from([1, -9, 0, None]), st.sampled_from([0.0, 9.5, 10.5]), st.sampled_from([1, 4, 9, 12]))


@pytest.mark.parametrize("give_up", [True, False])
@given(restart=st.sampled_from(["always", "on-failure", "never"]), runs=st.lists(RUNS, min_size=1, max_size=6))
def test_a_worker_is_retried_until_its_exit_is_final_or_it_is_given_up(
    give_up: bool, restart: Restart, runs: list[tuple[int | None, float, int]]
) -> None:
    worker, now, tries = Lifecycle(Task(("x",), restart=restart, give_up=give_up)), 0.0, 0
    exits = [(code, duration) for code, duration, times in runs for _ in range(times)]
    for number, (code, duration) in enumerate(exits, 1):
        assert worker.step(now, wanted=True) is Action.START
        tries += 1
        if code is None:
            worker.not_started(now, "no memory")
        else:
            worker.started(now)
            now += duration
            worker.ended(now, code)
            if duration > 10:
                tries = 1
        if code == 0 and restart != "always":
            assert worker.state == "done"
            return
        if (code is not None and restart == "never") or (give_up and tries == 10):
            assert worker.state == "failed"
            return
        assert (worker.state, worker.restarts) == ("waiting", number)
        assert worker.due - now == pytest.approx(min(30.0, 0.1 * 2**tries))
        now = worker.due
