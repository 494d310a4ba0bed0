"""Invalid options are named."""

from typing import Any

import pytest

from clusterkit import ConfigError
from clusterkit.services.keyed.model.options import ActorOptions

INVALID: dict[str, list[Any]] = {
    "hold": ["no"],
    "save": ["always", False],
    "idle_timeout": [0, float("nan"), "1m"],
    "max_actors": [-1, 1.5, True],
    "max_memory": ["1GB"],
    "alarm_attempts": [0, 2.5],
    "alarm_backoff": [0, "1s"],
    "max_overdue": [0, 1.5],
    "init_timeout": [0, "1s"],
    "terminate_timeout": [-1],
    "move_timeout": [-1, None],
    "factory": [object()],
}


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_option_is_named(name: str) -> None:
    for value in INVALID[name]:
        with pytest.raises(ConfigError, match=f"^{name} is .* it must be"):
            ActorOptions(**{name: value})


def test_memory_is_unlimited_by_default():
    assert (ActorOptions().max_memory, ActorOptions(max_memory=1 << 20).max_memory) == (None, 1 << 20)


def test_a_function_is_a_valid_factory() -> None:
    assert ActorOptions(factory=dict).factory is dict
