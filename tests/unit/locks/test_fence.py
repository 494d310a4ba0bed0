"""A fence admits the latest lock holder and refuses earlier ones."""

import os
import shutil
from pathlib import Path

import pytest

from clusterkit.errors import StaleToken, StateError, UsageError
from clusterkit.services.locks.fence import Fence


def enter(fence: Fence, token: int, name: str = "report") -> None:
    with fence.admit(name, token):
        pass


@pytest.mark.parametrize("on_disk", [False, True])
def test_older_token_is_refused_after_a_newer_token(on_disk: bool, tmp_path: Path) -> None:
    fence = Fence(tmp_path / "fence" if on_disk else None)
    for token in (1, 1, 3):
        enter(fence, token)
    with pytest.raises(StaleToken, match="token 2 of lock 'report' is stale: a holder with token 3"):
        enter(fence, 2)
    enter(fence, 1, "another")
    fence.close()
    fence.close()


@pytest.mark.stored
def test_a_file_of_format_1_can_be_read(tmp_path: Path) -> None:
    fence = Fence(shutil.copy(Path(__file__).parent / "samples" / "fence-1.sqlite", tmp_path))
    with pytest.raises(StaleToken, match="with token 7"):
        enter(fence, 6)
    enter(fence, 8)
    fence.close()


def test_file_fence_remembers_tokens_after_a_restart(tmp_path: Path) -> None:
    first = Fence(tmp_path / "fence")
    enter(first, 5)
    first.close()
    second = Fence(tmp_path / "fence")
    with pytest.raises(StaleToken):
        enter(second, 4)
    second.close()


def test_token_is_recorded_even_if_the_block_raises(tmp_path: Path) -> None:
    for fence in (Fence(), Fence(tmp_path / "fence")):
        with pytest.raises(ZeroDivisionError), fence.admit("report", 5):
            _ = 1 / 0
        with pytest.raises(StaleToken):
            enter(fence, 4)
        enter(fence, 5)
        fence.close()


def test_other_processes_are_blocked_during_an_admit_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterkit.services.locks.fence.WRITE_TIMEOUT", 0.01)
    one, other = Fence(tmp_path / "fence"), Fence(tmp_path / "fence")
    with one.admit("report", 1), pytest.raises(StateError, match=r"process \d+ holds"):
        enter(other, 2)
    enter(other, 2)
    one.close()
    other.close()


def test_nested_admit_raises_usage_error() -> None:
    fence = Fence()
    with fence.admit("report", 1), pytest.raises(UsageError, match="must not await"):
        enter(fence, 2)
    enter(fence, 2)


def test_fence_is_closed_in_a_forked_child(tmp_path: Path) -> None:
    fence = Fence(tmp_path / "fence")
    if (child := os.fork()) == 0:
        try:
            enter(fence, 1)
        except UsageError:
            os._exit(7)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    enter(fence, 1)
    fence.close()
