"""Sends exceptions between nodes as class name, message, arguments and attributes, and rebuilds them without pickle.

The receiver looks up the class among the loaded modules; nothing from the wire is ever imported or executed. It creates
the exception with the constructor of its builtin base, bypassing the class's own ``__init__``, and then sets the
arguments and attributes. If the class is not loaded, the exception arrives as a `RemoteError`. If an argument could not
be sent, or the rebuilt message differs, the exception is an instance of both its class and `RemoteError`, and has the
original message. Its ``__cause__`` is a `RemoteTraceback` that holds the original traceback as text.
An attribute that could not be sent is missing, or is a `Placeholder` if its class's default would show in its place.

Packing and rebuilding are safe whatever the exception class does (`clusterkit.base.foreign_errors`). `StopIteration`,
and anything that is not an `Exception`, arrive as a `RemoteError`. An `ExceptionGroup` arrives with up to 64 of its
errors, nested up to four levels deep. The message and the traceback are each cut to their last 16 KiB.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from inspect import getattr_static
from operator import is_
from typing import Any, cast

from clusterkit.base.foreign_errors import (
    add_note,
    args_of,
    copy_history,
    dict_of,
    is_own_name,
    module_of,
    name_of,
    set_cause,
    state_of,
    text_of,
    trace_of,
)
from clusterkit.base.module_names import shared_name
from clusterkit.base.stored_names import stored_module
from clusterkit.core.values.exceptions.classes import Description, builtin_base, describe, group_fields, make, stand_in
from clusterkit.core.values.exceptions.tags import (
    Placeholder,
    add_tags,
    is_exact,
    is_payload,
    pack_typed,
    remove_tags,
    try_tags,
    unpack_typed,
)
from clusterkit.core.values.loaded_classes import exception_at
from clusterkit.core.values.payload import PayloadError, decode, decode_without_messages, encode
from clusterkit.errors import CallError, OperationError, RemoteError

_TEXT_LIMIT = 16 << 10
_MAX_GROUPED, _MAX_DEPTH = 64, 4  # how many errors of a group are sent, and how many levels of nested groups
_MAX_NOTES = 64
_SMALL = 1_024  # bytes; values up to this size are still sent when the whole exception is too large
_ORIGINAL_TEXT = "__clusterkit_text__"


class ControlFlow(Exception):
    """Raised by a handler to control its own actor. It never reaches another actor."""


ALWAYS_REMOTE = (StopIteration, StopAsyncIteration, ControlFlow)
"""Classes that always arrive as `RemoteError`. A future rejects the first, and a coroutine the second."""


class RemoteTraceback(Exception):
    """The traceback of the other node, as text."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return f"\n{self.text}"


# -- the sender's side


def pack_exception(error: BaseException, limit: int = 1 << 20, *, trace: bool = True) -> bytes:
    """Pack an exception into at most ``limit`` bytes, which must be 48 KiB or more. Never raises.

    Values that are too large or cannot be sent are omitted, and so is the traceback unless ``trace`` is set.
    """
    described = describe(error)
    texts = _texts(described, trace=trace)
    with suppress(BaseException):  # attributes may raise anything
        fields = texts | _fields(described, [_MAX_GROUPED], _MAX_DEPTH)
        packed = encode(fields)
        if len(packed) > limit:
            packed = encode(fields | {"typed": _small(fields.get("typed", {}))})
        if len(packed) > limit:
            packed = encode(_without_large_values(fields))
        if len(packed) <= limit:
            return packed
    return encode(texts)


def _texts(described: Description, *, trace: bool) -> dict[str, Any]:
    return {
        "type": _short(f"{module_of(described.error)}:{name_of(described.error)}"),
        "text": _short(described.text),
        "traceback": _short(trace_of(described.error)) if trace else "",
    }


def _fields(described: Description, left: list[int], deeper: int) -> dict[str, Any]:
    """Return the fields that are sent for an exception, apart from its type, text and traceback.

    The field ``exact`` holds the values that the plain fields ``args`` and ``attrs`` would change or omit, and
    ``typed`` those that ``exact`` would. ``overrides`` names the attributes that hide a default of the class.
    """
    fields: dict[str, Any] = {}
    module, name = module_of(described.error), name_of(described.error)
    if (home := stored_module(shared_name(module), name)) != module:
        fields["home"] = _short(f"{home}:{name}")
    if described.notes:
        fields["notes"] = [_short(note) for note in described.notes[-_MAX_NOTES:]]
    attributes, exact = _attributes(described)
    fields |= {"attrs": attributes, "exact": exact}
    extras = {"typed": pack_typed(described), "overrides": _overrides(described)}
    fields |= {key: extra for key, extra in extras.items() if extra}
    args = list(described.arguments())
    if described.group:
        return fields | {"message": _short(args[0]), "exceptions": _group_members(described, left, deeper)}
    if _is_plain(args):
        fields["args"] = args
    if "args" not in fields or not is_exact(args):
        exact["args"] = [_argument(argument) for argument in args]
    return fields


def _attributes(described: Description) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the attributes that the constructor does not set: the plain ones, and the ``exact`` field."""
    given, state = described.group or _given_by_arguments(described.error), described.attributes
    attributes: dict[str, Any] = {}
    exact: dict[str, Any] = {}
    for name, value in state.items():
        if name in given and given[name] is value:
            continue
        if is_plain := _is_plain(value):
            attributes[name] = value
        if not (is_plain and is_exact(value)) and (tagged := try_tags(value)) is not None:
            exact[name] = tagged
    field: dict[str, Any] = {}
    if exact:
        field["attrs"] = exact
    if not given.keys() <= state.keys():
        field["bare"] = True
    return attributes, field


def _overrides(described: Description) -> list[str]:
    """Return the attributes for which the class has another value. None, a slot or a cached property is not a value.

    The defaults of the library's own errors are exempt, because they mean "unknown", as in `Conflict.current`.
    """
    ours = (base for base in type(described.error).__mro__ if base.__module__.partition(".")[0] == "clusterkit")
    exempt = {name for base in ours for name in vars(base)}
    return [
        name
        for name, value in described.attributes.items()
        if (default := getattr_static(type(described.error), name, value)) is not value
        and default is not None
        and not hasattr(type(default), "__get__")
        and name not in exempt
    ]


def _given_by_arguments(error: BaseException) -> dict[str, Any]:
    with suppress(Exception):  # the arguments were changed
        return state_of(builtin_base(type(error))(*args_of(error)))
    return {}


def _group_members(group: Description, left: list[int], deeper: int) -> list[dict[str, Any]]:
    """Return the fields of the exceptions in a group. The group's traceback includes theirs."""
    members: list[dict[str, Any]] = []
    for error in group.members if deeper >= 0 else ():
        if left[0] <= 0:
            break
        left[0] -= 1
        described = describe(error)
        members.append(_texts(described, trace=False) | _fields(described, left, deeper - 1))
    return members


def _is_plain(value: Any) -> bool:
    try:
        return is_payload(value) and bool(encode([[value]]))  # nested as deeply as it will be in the message
    except Exception:  # noqa: BLE001 - a subclass of dict or list may raise anything
        return False


def _argument(value: Any) -> Any:
    try:
        tagged = add_tags(value, whole=False)
        encode([[[tagged]]])
    except Exception:  # noqa: BLE001 - as above
        shown = f"<a {type(value).__qualname__}>"
        return ["absent", [shown, shown]]
    return tagged


def _without_large_values(fields: dict[str, Any]) -> dict[str, Any]:
    exact = fields["exact"]
    slim = fields | {
        "attrs": _small(fields["attrs"]),
        "exact": {"attrs": _small(exact.get("attrs", {}))},
        "typed": _small(fields.get("typed", {})),
    }
    if "exceptions" in fields:
        return slim | {"exceptions": [_without_large_values(member) for member in fields["exceptions"]]}
    args = slim.pop("args", [])
    slim["exact"]["args"] = [
        tagged if len(encode([tagged])) <= _SMALL else ["absent", ["<too large>"] * 2]
        for tagged in exact.get("args", None) or [add_tags(argument) for argument in args]
    ]
    return slim


def _small(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if len(encode([value])) <= _SMALL}


def pack_text(text: str) -> bytes:
    """Pack an error message. Only the end of a long message is kept."""
    return encode(_short(text))


def _short(text: str) -> str:
    """Keep the end of a string, where a traceback has the error, and make it valid UTF-8."""
    return text.encode("utf-8", "replace")[-_TEXT_LIMIT:].decode("utf-8", "replace")


def raised_here(error: BaseException) -> BaseException:
    """Return the exception that a local caller gets for a handler's ``error``.

    The result is ``error`` itself, unless the caller cannot raise that exception or would misread it.
    """
    if not issubclass(type(error), Exception) or issubclass(type(error), ALWAYS_REMOTE):
        return RemoteError(name_of(error), text_of(error))
    return as_inner_call(error)


def as_inner_call[E: BaseException](error: E) -> E:
    """Apply `after_start` only to a `CallError` or a `TypeError`.

    If a nested call has raised such an error, the outer caller could mistake it for the failure of its own call.
    """
    return after_start(error) if issubclass(type(error), (CallError, TypeError)) else error


def after_start[E: BaseException](error: E) -> E:
    """Return a handler's error for its caller, with ``executed="maybe"`` in place of any ``executed="no"``.

    The handler has begun, so "no" would be untrue for the caller. This also applies to the members of a group. An error
    that must change is copied, because the handler or others may still read the original.
    """
    kind: Any = type(error)
    if group := group_fields(error):
        members = [after_start(member) for member in group["exceptions"]]
        if all(map(is_, members, group["exceptions"], strict=False)):
            return error
        own = make(kind, (group["message"], members), state_of(error))
    elif issubclass(kind, (OperationError, TypeError)) and dict_of(error).get("executed") == "no":
        own = make(kind, args_of(error), state_of(error))
    else:
        return error
    copy_history(error, own)
    if "executed" in dict_of(own):
        dict_of(own)["executed"] = "maybe"
    return cast("E", own)


# -- the receiver's side


def unpack_exception(payload: bytes) -> Exception:
    """Rebuild an exception. Never raises, whatever the bytes are."""
    try:
        return _unpack(_decode(payload))
    except PayloadError, KeyError, TypeError, RecursionError:
        return RemoteError("unknown", "an error that cannot be read")


def _decode(payload: bytes) -> Any:
    """Decode the fields of a packed exception.

    If they contain a message object that cannot be built here, return only the type, the text and the traceback.
    """
    try:
        return decode(payload)
    except PayloadError:
        fields = decode_without_messages(payload)
        return {key: fields[key] for key in ("type", "text", "traceback")}


def _unpack(fields: dict[str, Any], deeper: int = _MAX_DEPTH + 1) -> Exception:
    type_name, text, trace = str(fields["type"]), str(fields["text"]), str(fields["traceback"])
    try:
        error = _rebuild(fields, type_name, text, trace, deeper)
    except BaseException:  # noqa: BLE001 - a user's class may raise anything
        error = None
    if error is None:
        error = RemoteError(type_name.partition(":")[2] or type_name, text, trace)
    for note in fields.get("notes") or ():
        add_note(error, str(note))
    set_cause(error, RemoteTraceback(trace) if trace else None)
    return error


def _rebuild(fields: dict[str, Any], type_name: str, text: str, trace: str, deeper: int) -> Exception | None:
    """Rebuild an exception as an instance of its own class, or return None if it must be a plain `RemoteError`.

    That is so if the class is not loaded or is in `ALWAYS_REMOTE`, or if it is `RemoteError` or one of its bases and
    the exception cannot be rebuilt exactly.
    """
    kind = exception_at(str(fields.get("home", ""))) or exception_at(type_name)
    if kind is None or issubclass(kind, ALWAYS_REMOTE):
        return None
    exact = fields.get("exact", {})
    args, state = _read_values(fields, exact)
    if issubclass(kind, ExceptionGroup):
        members = [_unpack(member, deeper - 1) for member in fields["exceptions"][:_MAX_GROUPED]] if deeper else []
        args = [fields.get("message", text.rpartition(" (")[0]), members]  # the text ends with the number of members
    bare = exact.get("bare", False)
    error = make(kind, args or [], state, bare=bare)
    if args is not None and ("exact" not in fields or _has_text(error, text)):
        return error
    if issubclass(RemoteError, kind):
        return None
    error = make(_also_remote(kind), args or [], state, bare=bare)  # type: ignore[arg-type]
    remote = RemoteError(type_name.partition(":")[2], text, trace)
    dict_of(error).update(dict_of(remote) | dict_of(error) | {_ORIGINAL_TEXT: text})
    return error


def _read_values(fields: dict[str, Any], exact: dict[str, Any]) -> tuple[list[Any] | None, dict[str, Any]]:
    """Return the arguments (None if they could not be sent) and the attributes."""
    args = [remove_tags(tagged) for tagged in exact["args"]] if "args" in exact else fields.get("args")
    absent = dict.fromkeys(fields.get("overrides", ()), Placeholder("<not sent>", "<not sent>"))
    state = {name: value for name, value in (absent | fields["attrs"]).items() if is_own_name(name)}
    for name, value in exact.get("attrs", {}).items():
        if is_own_name(name):
            state[name] = remove_tags(value)
    unpack_typed(fields.get("typed", {}), args or [], state)
    return args, state


def _has_text(error: Exception, text: str) -> bool:
    """Return whether the rebuilt ``error`` has the original message ``text``.

    A match does not count if it comes from a `Placeholder` in the exception's arguments.
    """
    is_plain = type(error).__str__ is BaseException.__str__
    return _short(text_of(error)) == text and not (is_plain and Placeholder in map(type, args_of(error)))


@lru_cache(256)
def _also_remote(kind: Any) -> Any:
    """Create a subclass of both an exception class and `RemoteError` whose ``str`` is the original message."""
    bases = (kind,) if issubclass(kind, RemoteError) else (kind, RemoteError)
    remote = stand_in(kind.__module__, kind.__qualname__, bases, lambda error: dict_of(error)[_ORIGINAL_TEXT])
    remote.__name__ = kind.__name__
    return remote
