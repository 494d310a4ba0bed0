"""Reads, changes and prints exceptions of any class safely.

An exception class may reject attributes and notes, raise in ``__str__``, or run code on every attribute access.
`state_of`, `set_state`, `add_note` and `set_cause` run none of that code: they use the slots of `BaseException` and
the instance dictionary. `text_of`, `trace_of` and `printable` must run it, and catch whatever it raises.
"""

import traceback
from contextlib import suppress
from types import GetSetDescriptorType, MemberDescriptorType, TracebackType
from typing import Any

_Slot = GetSetDescriptorType | MemberDescriptorType
_NOTES = "__notes__"


def _own(kind: type) -> dict[str, Any]:
    return dict(type.__dict__["__dict__"].__get__(kind))


_BASE = _own(BaseException)


def is_own_name(name: object) -> bool:
    """Return whether an attribute is specific to an exception's class, as opposed to common to all exceptions."""
    return type(name) is str and not name.startswith("__") and name not in _BASE


def state_of(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an exception: from its dictionary, from ``__slots__``, and from a builtin class.

    >>> state_of(FileNotFoundError(2, "No such file", "a.txt"))
    {'errno': 2, 'strerror': 'No such file', 'filename': 'a.txt'}
    """
    state = {}
    for name, slot in _slots_of(type(error)).items():
        with suppress(Exception):  # a slot that was never set
            value = slot.__get__(error)
            if value is not None or slot.__objclass__.__module__ != "builtins":  # builtin slots start as None
                state[name] = value
    return state | {name: value for name, value in dict_of(error).items() if is_own_name(name)}


def dict_of(error: BaseException) -> dict[str, Any]:
    """Return the ``__dict__`` of an exception. It is the dictionary itself, not a copy."""
    own: dict[str, Any] = _BASE["__dict__"].__get__(error)
    return own


def set_state(error: BaseException, name: str, value: Any) -> None:
    """Set an attribute that `state_of` may have returned; a value that its slot refuses is left out."""
    slot = _slots_of(type(error)).get(name)
    if slot is None:
        dict_of(error)[name] = value
    else:
        with suppress(Exception):  # read-only, or of another type
            slot.__set__(error, value)


def _slots_of(kind: type) -> dict[str, _Slot]:
    """Return the slots of a class. Computed attributes count only in builtin classes, where they are harmless."""
    slots: dict[str, _Slot] = {}
    for cls in reversed(type.__dict__["__mro__"].__get__(kind)):
        own = _own(cls)
        kinds = _Slot if own.get("__module__", "builtins") == "builtins" else MemberDescriptorType
        slots |= {name: slot for name, slot in own.items() if isinstance(slot, kinds) and is_own_name(name)}
    return slots


def args_of(error: BaseException) -> tuple[Any, ...]:
    """Return the arguments of an exception."""
    args: tuple[Any, ...] = _BASE["args"].__get__(error)
    return args


def set_args(error: BaseException, args: tuple[Any, ...]) -> None:
    """Set the arguments of an exception."""
    _BASE["args"].__set__(error, args)


def cause_of(error: BaseException) -> BaseException | None:
    """Return an exception's ``__cause__``."""
    cause: BaseException | None = _BASE["__cause__"].__get__(error)
    return cause


def set_cause(error: BaseException, cause: BaseException | None) -> None:
    """Set an exception's ``__cause__``."""
    _BASE["__cause__"].__set__(error, cause)


def copy_history(source: BaseException, target: BaseException) -> None:
    """Copy the dictionary, notes, cause, context and traceback of the exception ``source`` to ``target``."""
    dict_of(target).update(dict_of(source))
    if _NOTES in dict_of(source):
        dict_of(target)[_NOTES] = notes_of(source)  # a list of its own
    for name in ("__cause__", "__context__", "__suppress_context__", "__traceback__"):
        _BASE[name].__set__(target, _BASE[name].__get__(source))


def notes_of(error: BaseException) -> list[str]:
    """Return the notes of an exception that are strings."""
    notes = dict_of(error).get(_NOTES)
    return [note for note in notes if type(note) is str] if type(notes) is list else []


def add_note(error: BaseException, note: str) -> None:
    """Add a note to an exception, even if its class rejects notes."""
    dict_of(error)[_NOTES] = [*notes_of(error), note]


def name_of(error: BaseException) -> str:
    """Return the name of an exception's class."""
    return str(type.__dict__["__qualname__"].__get__(type(error)))


def module_of(error: BaseException) -> str:
    """Return the name of the module that defines an exception's class."""
    return str(type.__dict__["__module__"].__get__(type(error)))


def text_of(error: BaseException) -> str:
    """Return the text of an exception, or a note that its ``__str__`` raised."""
    try:
        return "".join([str(error), ""])  # a plain str, not a subclass
    except BaseException as second:  # noqa: BLE001 - anything
        return f"<no text: its __str__ raised {name_of(second)}>"


def trace_of(error: BaseException) -> str:
    """Return the traceback of an exception as text."""
    try:
        return "".join(traceback.format_exception(error))
    except BaseException as second:  # noqa: BLE001 - anything
        return "".join([*traceback.format_tb(_trace(error)), f"{name_of(error)}: {text_of(error)}\n"]) + (
            f"<its traceback cannot be printed in full: {name_of(second)}>\n"
        )


def _trace(error: BaseException) -> TracebackType | None:
    trace: TracebackType | None = _BASE["__traceback__"].__get__(error)
    return trace


class UnprintableError(Exception):
    """Takes the place of an exception that cannot be printed in a log."""


def printable(error: BaseException) -> BaseException:
    """Return an exception that can be logged: the same one, or an `UnprintableError` with its name and text."""
    try:
        repr(error)
        traceback.format_exception(error)
    except BaseException:  # noqa: BLE001 - anything
        return UnprintableError(f"{name_of(error)}: {text_of(error)}").with_traceback(_trace(error))
    return error
