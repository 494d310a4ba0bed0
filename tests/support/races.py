"""Runs a competing operation between two steps of the code under test."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest


@contextmanager
def created_after_exists_check(file: Path, open_file: Callable[[], Any]) -> Iterator[None]:
    """Create and open a file right after `Path.exists` has reported it missing. Close it after the block."""
    exists = Path.exists

    def look(path: Path) -> bool:
        found = exists(path)
        if path == file and not found:
            patch.undo()
            stack.callback(open_file().close)
        return found

    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "exists", look)
        yield
