"""Checks values against their annotations: the fields of messages, the arguments of jobs, and the results of steps.

`clusterkit.core.values.annotations` puts the check of an annotation together from these parts. A check returns the
value with the container types that the annotation names (a tuple arrives as a list and becomes a tuple again), or
raises `Mismatch` with the path of the wrong part. Sender and receiver use the same check, so the sender rejects
whatever the receiver would.

Rules:

- A bool is not an int. An int is valid for float, and stays an int.
- ``list[T]`` and ``tuple[T, ...]`` accept each other's values, because both are sent as a list.
- A union uses its first member that accepts the value.
- An enum that is a str or an int is sent as its value, which must belong to a member.
- A check never runs code of the classes that it checks for.
"""

from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from datetime import datetime
from enum import Enum, Flag
from typing import Any, get_origin

Check = Callable[[Any], Any]
MakeCheck = Callable[[tuple[Any, ...], list[Check]], Check]
"""Makes a check from an annotation's arguments, and from the checks of the arguments that are annotations."""

_MAX_SHOWN = 60
_MAX_REASON = 1024
_SEQUENCES = (list, tuple)
_ADMITTED: dict[type, tuple[type, ...]] = {
    type(None): (type(None),),
    bool: (bool,),
    int: (int,),
    float: (float, int),
    str: (str,),
    bytes: (bytes, bytearray, memoryview),
    datetime: (datetime,),
}
_BARE: dict[type, tuple[Any, ...]] = {list: (Any,), tuple: (Any, ...), set: (Any,), frozenset: (Any,)}
_ALLOWED = "None, bool, int, float, str, bytes, datetime, list, tuple, dict, set, Literal, unions and @message classes"


class Mismatch(Exception):
    """A value does not match its annotation; ``path`` leads to the wrong part."""

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.path = path

    def put_under(self, step: str) -> None:
        """Prefix the path with the value's place in its container."""
        self.path = step + self.path


def shown(text: str) -> str:
    """Quote a name from the wire, shortened for an error message.

    >>> shown("x" * 1000)
    "'xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx...'"
    """
    return repr(text if len(text) <= _MAX_SHOWN else f"{text[: _MAX_SHOWN - 1]}...")


def summary(error: Exception) -> str:
    """Describe an error from user code in one line. Never raises."""
    try:
        return f"{type(error).__name__}: {error}"[:_MAX_REASON]
    except Exception:  # noqa: BLE001 - a user's __str__ may raise anything
        return type(error).__name__


def first_fit[T](members: Iterable[T], attempt: Callable[[T], Any]) -> Any:
    """Call ``attempt`` with each member of a union, and return the first result.

    If every call raises `Mismatch`, raise the error with the longest path.
    """
    failures = []
    for member in members:
        try:
            return attempt(member)
        except Mismatch as error:
            failures.append(error)
    raise max(failures, key=lambda error: len(error.path))


def _refusal(annotation: Any) -> str:
    if isinstance(annotation, type) and is_dataclass(annotation):
        return f"{_named(annotation)} cannot be built from its fields alone: mark it with @message"
    return f"{_named(annotation)} cannot be checked on arrival; use {_ALLOWED}"


def _named(annotation: Any) -> str:
    if isinstance(annotation, type) and get_origin(annotation) is None:
        return "None" if annotation is type(None) else annotation.__qualname__
    return str(annotation).replace("typing.", "")


def _unlike(expected: str, value: Any) -> Mismatch:
    return Mismatch(f"expected {expected}, got {_named(type(value))}")


def class_check(kind: Any, allows_class: Callable[[type], bool]) -> Check:
    """Return the check for a class without arguments. Raises `TypeError` for any other annotation."""
    if not isinstance(kind, type):
        raise TypeError(_refusal(kind))
    if kind in (Any, object):
        return _anything
    if kind in _ADMITTED:
        return _plain_check(kind)
    if kind in _BARE:
        return CONTAINER_CHECKS[kind](_BARE[kind], [_anything])
    if issubclass(kind, Enum) and issubclass(kind, (int, str)) and not issubclass(kind, Flag):
        return _enum_check(kind)
    if allows_class(kind):
        return _instance_check(kind, (kind,))
    if kind is dict:  # in a message, a bare dict has str keys
        return _dict_check((str, Any), [_plain_check(str), _anything])
    raise TypeError(_refusal(kind))


def _anything(value: Any) -> Any:
    return value


def _plain_check(kind: type) -> Check:
    check = _instance_check(kind, _ADMITTED[kind])
    if kind not in {int, float}:
        return check

    def check_number(value: Any) -> Any:
        if value is True or value is False:
            raise _unlike(kind.__name__, value)
        return check(value)

    return check_number


def _instance_check(kind: type, admitted: tuple[type, ...]) -> Check:
    expected = _named(kind)

    def check(value: Any) -> Any:
        if isinstance(value, admitted):
            return value
        raise _unlike(expected, value)

    return check


def _enum_check(kind: type[Enum]) -> Check:
    """Return the check for an enum that is a str or an int, and is sent as such."""
    plain = int if issubclass(kind, int) else str
    members = {unadorned(member, plain): member for member in kind}
    expected = f"a value of {kind.__qualname__}"

    def check(value: Any) -> Any:
        if isinstance(value, kind):
            return value
        if type(value) is not plain:
            raise _unlike(expected, value)
        if value not in members:
            raise Mismatch(f"expected {expected}, got {shown(str(value))}")
        return members[value]

    return check


def unadorned(member: Any, plain: Any) -> Any:
    """Return the plain str or number of a member, even if its class overrides ``__str__`` or ``__int__``."""
    return plain.__getnewargs__(member)[0]


def _list_check(args: tuple[Any, ...], checks: list[Check]) -> Check:
    [part] = args
    return _elements_check(f"list[{_named(part)}]", checks[0])


def _elements_check(expected: str, check_one: Check) -> Check:
    def check(value: Any) -> Any:
        if not isinstance(value, _SEQUENCES):
            raise _unlike(expected, value)
        made: list[Any] = []
        try:
            made.extend(map(check_one, value))
        except Mismatch as error:
            error.put_under(f"[{len(made)}]")
            raise
        return made

    return check


def _tuple_check(args: tuple[Any, ...], checks: list[Check]) -> Check:
    if args[1:] == (...,):
        check_all = _elements_check(f"tuple[{_named(args[0])}, ...]", checks[0])
        return lambda value: tuple(check_all(value))
    expected = f"tuple[{', '.join(map(_named, args)) or '()'}]"

    def check(value: Any) -> Any:
        if not isinstance(value, _SEQUENCES):
            raise _unlike(expected, value)
        if len(value) != len(checks):
            raise Mismatch(f"expected {expected}, got {len(value)} elements")
        made: list[Any] = []
        try:
            made.extend(check_one(item) for check_one, item in zip(checks, value, strict=True))
        except Mismatch as error:
            error.put_under(f"[{len(made)}]")
            raise
        return tuple(made)

    return check


def _dict_check(args: tuple[Any, ...], checks: list[Check]) -> Check:
    key, part = args
    check_key, check_one = checks
    expected = f"dict[{_named(key)}, {_named(part)}]"

    def check(value: Any) -> Any:
        if not isinstance(value, dict):
            raise _unlike(expected, value)
        made: dict[Any, Any] = {}
        for name in value:
            try:
                made[check_key(name)] = check_one(value[name])
            except Mismatch as error:
                error.put_under(f"[{shown(str(name))}]")
                raise
        return made

    return check


def _set_check(args: tuple[Any, ...], checks: list[Check]) -> Check:
    """Return the check for a set. Sets and frozensets accept each other's values."""
    [part] = args
    check_one, expected = checks[0], f"a set of {_named(part)}"

    def check(value: Any) -> Any:
        if not isinstance(value, (set, frozenset)):
            raise _unlike(expected, value)
        return type(value)(map(check_one, value))

    return check


def union_check(args: tuple[Any, ...], checks: list[Check]) -> Check:
    """Return the check for a union."""
    expected, takes_none = " | ".join(map(_named, args)), type(None) in args

    def check(value: Any) -> Any:
        if value is None and takes_none:
            return None
        try:
            return first_fit(checks, lambda check_member: check_member(value))
        except Mismatch as error:
            if error.path:  # a member accepts all but one part
                raise
        raise _unlike(expected, value)

    return check


def literal_check(args: tuple[Any, ...], _checks: list[Check]) -> Check:
    """Return the check for a `Literal`."""
    admitted = {(type(literal), literal): literal for literal in args}
    if any(kind not in _ADMITTED for kind, _ in admitted):
        raise TypeError(f"Literal{list(args)} cannot be checked on arrival; use None, bool, int, str and bytes")
    expected = f"Literal{list(args)}"

    def check(value: Any) -> Any:
        if type(value) not in _ADMITTED or (type(value), value) not in admitted:
            got = shown(value) if isinstance(value, str) else f"{_named(type(value))}"
            raise Mismatch(f"expected {expected}, got {got}")
        return value

    return check


CONTAINER_CHECKS: dict[type, MakeCheck] = {
    list: _list_check,
    tuple: _tuple_check,
    dict: _dict_check,
    set: _set_check,
    frozenset: _set_check,
}
