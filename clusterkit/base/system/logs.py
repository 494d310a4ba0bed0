"""Keeps logs readable: users' text cannot forge lines or send commands to a terminal, and advice is given only once.

Keys, names and exception messages reach almost every log call, so the loggers clean each record instead of each call
cleaning its arguments. A message becomes one line. A traceback keeps its frames, but the text of each exception also
becomes one line. To log several lines on purpose, pass ``extra=MULTILINE``; the continuation lines are then indented.

``dictConfig`` and ``fileConfig`` disable every existing logger that they do not name, which would hide crashes and
losses depending on the order of imports. They cannot disable ours. The program itself still can.

Importing this module sets up the loggers. `clusterkit.runtime` imports it for the rest of the package.

Error trackers group records by ``record.msg``, so it stays constant, and only its arguments are replaced.
"""

import logging
import re
import time
import traceback
from collections.abc import Hashable, Mapping
from contextlib import suppress

from clusterkit.base.introspection.frames import caller
from clusterkit.base.text import without_controls
from clusterkit.base.warning_limit import WarningLimit

LOGGERS = (
    "",
    *("actors", "cache", "callbacks", "cli", "client", "contrib", "http", "jobs", "kernel", "locks", "metrics"),
    *("node", "portal", "portal.keys", "portal.limits", "ring", "scheduler", "services", "shards", "store", "sync"),
    *("telemetry", "topics", "transport", "watchdog", "web"),
)
"""The loggers below ``clusterkit``. Each needs the filter itself: `logging` does not apply a parent's filters."""

TIME_FORMAT = "%H:%M:%S"
"""The format of the time in the lines that a worker prints."""
MULTILINE = {"clusterkit_multiline": True}
_FIELDS = ("job", "job_id", "task", "step", "actor", "alarm", "cache", "key")  # in ``extra``, with users' text
_CONVERSION = re.compile(r"%[-+#.\d]*([a-zA-Z])")
PROCESS_WARNINGS = WarningLimit(size=10_000)  # of `warn_once`


def warn_once(
    logger: logging.Logger,
    message: str,
    *args: Hashable,
    key: Hashable = None,
    extra: Mapping[str, object] | None = None,
) -> None:
    """Log a warning, unless this process has logged the message with the same ``key``, which defaults to ``args``."""
    if PROCESS_WARNINGS.allows((message, args if key is None else key)):
        logger.warning(message, *args, extra=extra, stacklevel=2)


def with_time(line: str) -> str:
    """Put the local time before a line."""
    return f"{time.strftime(TIME_FORMAT)} {line}"


def clean_record(record: logging.LogRecord) -> bool:
    """Replace the control characters in a log record. Use this as a filter on a logger or a handler."""
    with suppress(Exception):  # the handler reports a record that cannot be formatted
        message = record.getMessage()
        cleaned = _clean_lines(message) if hasattr(record, "clusterkit_multiline") else _clean_line(message)
        if cleaned != message:
            _clean_message(record, cleaned)
        fields = vars(record)
        fields.update({name: _clean_line(fields[name]) for name in _FIELDS if type(fields.get(name)) is str})
        if record.exc_info and (error := record.exc_info[1]) is not None and not record.exc_text:
            parts = [part.removesuffix("\n") for part in traceback.format_exception(error)]
            if (safe := _clean_traceback(parts)) != parts:
                record.exc_text = "\n".join(safe)  # formatters use it instead of `exc_info`
    return True


def _clean_message(record: logging.LogRecord, cleaned: str) -> None:
    """Clean the arguments that are printed with ``%s``. If that is not enough, replace the whole message."""
    with suppress(Exception):
        pairs = zip(_CONVERSION.findall(str(record.msg).replace("%%", "")), record.args or (), strict=True)
        record.args = tuple(_clean_line(str(value)) if conversion == "s" else value for conversion, value in pairs)
        if record.getMessage() == cleaned:
            return
    record.msg, record.args = cleaned, ()


def _clean_line(text: str) -> str:
    return without_controls(text.replace("\n", "\\n"))


def _clean_lines(text: str) -> str:
    first, *rest = map(without_controls, text.split("\n"))
    return "\n".join([first, *(line if line.startswith(" ") else f"  {line}" for line in rest)])


def _clean_traceback(parts: list[str]) -> list[str]:
    """Clean the parts of a traceback: headings, frames, the text of each exception, and the lines of its notes."""
    cleaned = []
    is_note = False
    for part in parts:
        if part.startswith("\n"):  # between two exceptions of a chain
            cleaned.append(part)
            is_note = False
        elif is_note:
            cleaned.append(_clean_lines(part if part.startswith(" ") else f"  {part}"))
        elif part.startswith(" "):  # a frame, or a part of an exception group
            cleaned.append(_clean_lines(part))
        else:
            cleaned.append(_clean_line(part))
            is_note = not part.startswith("Traceback (")
    return cleaned


def _set_disabled(logger: logging.Logger, is_disabled: bool) -> None:
    if not is_disabled or getattr(caller(), "module", "") != "logging.config":
        vars(logger)["disabled"] = is_disabled


for _logger in (logging.getLogger(f"clusterkit.{name}".rstrip(".")) for name in LOGGERS):
    _logger.addFilter(clean_record)
    # A subclass of its own class, which the program may have chosen with `logging.setLoggerClass`.
    _logger.__class__ = type(
        type(_logger).__name__,
        (type(_logger),),
        {"disabled": property(lambda logger: vars(logger)["disabled"], _set_disabled)},
    )
