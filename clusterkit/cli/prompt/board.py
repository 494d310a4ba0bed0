"""Print notices above the prompt, or before the next one.

Any thread may post a notice. A notice never interrupts the output of a command. If more than a thousand are waiting,
the oldest are dropped.
"""

import logging
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click
from prompt_toolkit.application import Application, run_in_terminal

from clusterkit.core.text import one_line

_KEPT = 1_000


class Board:
    """A queue of notices for the terminal."""

    def __init__(self) -> None:
        self.app: Application[Any] | None = None
        """The line editor, which makes room for notices while it runs."""

        self._waiting: deque[str] = deque(maxlen=_KEPT)

    def post(self, text: str) -> None:
        """Show a notice as soon as possible; may be called from any thread."""
        self._waiting.append(one_line(text))
        loop = self.app.loop if self.app is not None else None
        if loop is None:
            return  # no line is being edited; `make_room` is called when the next one starts
        try:
            loop.call_soon_threadsafe(self.make_room)
        except RuntimeError:  # the line was just finished, and its loop is closed
            return

    def make_room(self) -> None:
        """Print the waiting notices above the current line. Runs on the editor's loop, including when a line starts."""
        if self.app is not None and self.app.is_running and self._waiting:
            run_in_terminal(self.flush)

    def flush(self) -> None:
        """Print the waiting notices."""
        while self._waiting:
            click.echo(click.style(f"* {self._waiting.popleft()}", fg="cyan"), err=not sys.stdout.isatty())


class _Posting(logging.Handler):
    def __init__(self, board: Board) -> None:
        super().__init__(logging.WARNING)
        self._board = board

    def emit(self, record: logging.LogRecord) -> None:
        self._board.post(f"{record.levelname.lower()}: {record.getMessage()}")


@contextmanager
def logged_on(board: Board) -> Iterator[None]:
    """Post the warnings and errors that the library logs."""
    handler, logger = _Posting(board), logging.getLogger("clusterkit")
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
