"""A pytest plugin that applies ``--seed`` and ``--seeds`` to the parameter ``seed`` of a test with the mark ``law``."""

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    test = metafunc.definition
    if not test.get_closest_marker("law") or test.get_closest_marker("simulation"):  # which obeys the options itself
        return
    fixed = [mark for mark in test.own_markers if mark.name == "parametrize" and mark.args[0] == "seed"]
    if not fixed:
        pytest.fail(f'the law {test.name} needs parametrize("seed", ...) or the mark simulation', pytrace=False)
    first, count = metafunc.config.getoption("seed"), metafunc.config.getoption("seeds")
    if first is not None or count is not None:
        first = first or 0
        test.own_markers.remove(fixed[0])
        test.add_marker(pytest.mark.parametrize("seed", range(first, first + (count or 1))))
