"""The output of a worker: its own lines, and the log unless the program has configured logging.

A failed attempt is both a line and a record in the log, which error trackers and the program's handlers need. If a
handler of the program prints the record to the terminal, the line is left out. Otherwise the record follows the line,
with its level, on which people alert, and its traceback.
"""

import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Self

from clusterkit.base.system.logs import TIME_FORMAT, clean_record, with_time
from clusterkit.base.text import one_line

logger = logging.getLogger("clusterkit.jobs")

_LEVELS = {"failed": logging.ERROR, "retried": logging.WARNING}  # of the line of an attempt; the others are INFO


class _ConsoleHandler(logging.StreamHandler[Any]):
    """Prints the log in place of a handler of the program."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s", TIME_FORMAT))
        self.addFilter(clean_record)  # also for the loggers of the program


def log_to_console(level: str | None, *, is_last_resort: bool = False) -> None:
    """Print the log unless the program has given the root logger a handler, and apply ``--log-level``.

    With ``is_last_resort``, print only the records that reach no other handler. Django has a handler for its own log.
    """
    handler = _ConsoleHandler()
    if is_last_resort and level is None:
        handler.setLevel(logging.WARNING)
        logging.lastResort = handler
        return
    if is_last_resort:
        handler.addFilter(lambda record: all(other is handler for other in _handlers_of(record.name)))
    logging.basicConfig(handlers=[handler])
    if level is not None:
        logging.root.setLevel(level.upper())


def _handlers_of(name: str) -> Iterator[logging.Handler]:
    """Yield the handlers that the records of a logger reach."""
    current: logging.Logger | None = logging.getLogger(name)
    while current is not None:
        yield from current.handlers
        current = current.parent if current.propagate else None


def _is_printed_by_program(record: logging.LogRecord) -> bool:
    """Return whether a handler of the program writes a record to stdout or stderr."""
    streams = sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__
    return any(
        handler.stream in streams and record.levelno >= handler.level and handler.filter(record)
        for handler in _handlers_of(record.name)
        if isinstance(handler, logging.StreamHandler) and not isinstance(handler, _ConsoleHandler) and handler.stream
    )


def _is_failure(record: logging.LogRecord) -> bool:
    return record.name == logger.name and hasattr(record, "outcome")


def own_line(text: str, level: str | int | None) -> str:
    """Return a line about the worker's start or stop.

    It has the time only with ``--log-level``, because programs that start a worker without it read the first words.
    """
    return text if level is None else with_time(text)


class WorkerOutput:
    """Prints a worker's lines with ``write``. Use it as a context manager, after `log_to_console`.

    With a ``level``, the lines of attempts have levels too, and go through the log if the program prints the log.
    """

    def __init__(self, write: Callable[[str], object], level: str | None) -> None:
        self._write = write
        self._level = None if level is None else logging.getLevelNamesMapping()[level.upper()]
        handlers: list[object] = [*_handlers_of(logger.name)] or [logging.lastResort]
        self._console = next((handler for handler in handlers if isinstance(handler, _ConsoleHandler)), None)
        self._failures: dict[str, logging.LogRecord] = {}  # by job id, until the attempt has ended

    def __enter__(self) -> Self:
        logger.addFilter(self._keep_failure)
        if self._console is not None:
            self._console.addFilter(_is_no_failure)
        return self

    def __exit__(self, *_: object) -> None:
        logger.removeFilter(self._keep_failure)
        if self._console is not None:
            self._console.removeFilter(_is_no_failure)
            for record in self._failures.values():
                self._console.handle(record)

    def _keep_failure(self, record: logging.LogRecord) -> bool:
        if _is_failure(record):
            self._failures[vars(record)["job_id"]] = record
        return True

    def say(self, text: str) -> None:
        """Print a line about the worker's start or stop."""
        self._write(own_line(one_line(text), self._level))

    def attempt_ended(self, measured: Mapping[str, float], job: Mapping[str, Any]) -> None:
        """Print the line of an attempt, given its event ``clusterkit.job.stop``."""
        text = f"{job['outcome']} {job['job']} {job['id']}" + (f" {job['task']}" if "task" in job else "")
        text += f" ({measured['seconds']:.2f} s, attempt {measured['attempt']:g})"
        text += f": {job['reason']}" if job["reason"] else ""
        level, failure = _LEVELS.get(job["outcome"], logging.INFO), self._failures.pop(job["id"], None)
        if failure is not None and job["reason"] and _is_printed_by_program(failure):
            return
        if self._level is None or (level >= self._level and not self._log(level, text)):
            self._write(with_time(one_line(text)))
        if failure is not None and self._console is not None:
            with suppress(OSError, ValueError):  # stderr is closed
                print(self._console.format(failure), file=self._console.stream, flush=True)

    def _log(self, level: int, text: str) -> bool:
        """Log the line of an attempt that has not failed, if the program prints its log. Return True if so."""
        if level != logging.INFO or not logger.isEnabledFor(level):
            return False
        record = logger.makeRecord(logger.name, level, __file__, 0, "%s", (one_line(text),), None)
        if is_printed := _is_printed_by_program(record):
            logger.handle(record)
        return is_printed


def _is_no_failure(record: logging.LogRecord) -> bool:
    return not _is_failure(record)
