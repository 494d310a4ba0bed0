"""Carries the exception of a task to its handlers, and to `AsyncResult.get`.

A job stores only the text and the traceback of its exception. So the task adds a note with the module, the class and
the arguments, which becomes the last line of that traceback. Reading the note imports nothing, and builds only
exceptions.
"""

import json
import sys
from contextlib import suppress
from functools import reduce
from traceback import format_exception

from clusterkit.contrib.celery.retrying import Retry
from clusterkit.contrib.celery.values import tag, untag
from clusterkit.errors import JobFailed

_PREFIX = "For AsyncResult.get: "
_MAX_ARGUMENTS = 3_000  # characters; a job keeps the last 4,000 of a long traceback


class ExceptionInfo:
    """The ``einfo`` of a handler."""

    def __init__(self, error: Exception) -> None:
        self.type, self.exception, self.tb = self.exc_info = type(error), error, error.__traceback__

    def __str__(self) -> str:
        return "".join(format_exception(*self.exc_info))

    traceback = property(__str__)


def add_note(raised: Exception) -> None:
    """Add a note to ``raised`` with its class and arguments. For a `Retry`, the note describes the reason instead.

    Arguments that cannot be stored become text. The note is printed with the traceback, so the note omits any argument
    that the exception's own text omits.
    """
    error = raised.exc if type(raised) is Retry and raised.exc is not None else raised
    with suppress(Exception):  # the class may have no text
        arguments = json.dumps([_tag_or_text(_if_shown(argument, str(error))) for argument in error.args])
        if len(arguments) > _MAX_ARGUMENTS:
            arguments = json.dumps([str(error)[: _MAX_ARGUMENTS // 12]])  # JSON may need twelve characters for one
        others = [note for note in getattr(raised, "__notes__", ()) if not note.startswith(_PREFIX)]
        vars(raised)["__notes__"] = [
            *others,
            f"{_PREFIX}{type(error).__module__} {type(error).__qualname__} {arguments}",
        ]


def _if_shown(argument: object, text: str) -> object:
    if argument is None or isinstance(argument, (int, float)) or repr(argument) in text or str(argument) in text:
        return argument
    return b"..." if isinstance(argument, bytes) else "..."


def _tag_or_text(argument: object) -> object:
    try:
        return tag(argument, "")
    except TypeError:
        return repr(argument)


def original_of(failure: JobFailed) -> Exception:
    """Return the exception that a task has raised, or ``failure`` itself if that cannot be built here."""
    note = failure.traceback.rstrip("\n").rpartition("\n")[2]
    if note.startswith(_PREFIX):
        with suppress(Exception):  # its module is not imported, or its class takes other arguments
            module, name, arguments = note.removeprefix(_PREFIX).split(" ", 2)
            kind = reduce(getattr, name.split("."), sys.modules[module])
            is_own_note = failure.error.partition(":")[0] in (name, Retry.__name__)
            if isinstance(kind, type) and issubclass(kind, Exception) and is_own_note:
                error: Exception = kind(*map(untag, json.loads(arguments)))
                error.__cause__ = failure
                return error
    return failure
