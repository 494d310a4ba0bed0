"""Checks the fields of messages against their annotations.

`compile_check` turns an annotation into a function. The function returns the value with the container types that the
annotation names (a tuple arrives as a list and becomes a tuple again), or raises `Mismatch` with the path of the wrong
part. Sender and receiver use the same function, so the sender rejects whatever the receiver would.

Rules:

- A bool is not an int. An int is valid for float, and stays an int.
- ``list[T]`` and ``tuple[T, ...]`` accept each other's values, because both are sent as a list.
- A union uses its first member that accepts the value.
- An enum that is a str or an int is sent as its value, which must belong to a member.
- A check never runs code of the classes that it checks for.
"""

import types
from collections.abc import Callable
from dataclasses import is_dataclass
from datetime import datetime
from enum import Enum, Flag
from typing import Annotated, Any, Final, Literal, NewType, Union, get_args, get_origin

from clusterkit.clocks.dotted import DottedVersionVectorSet

Check = Callable[[Any], Any]
Compile = Callable[[Any], Check]

_MAX_DEPTH = 32  # of an annotation; a deeper one is an alias that contains itself
_MAX_SHOWN = 60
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
_BARE: dict[type, Any] = {
    list: list[Any],
    tuple: tuple[Any, ...],
    dict: dict[str, Any],
    set: set[Any],
    frozenset: frozenset[Any],
}
_ALLOWED = "None, bool, int, float, str, bytes, datetime, list, tuple, dict, set, Literal, unions and @message classes"


class Mismatch(Exception):
    """A value does not match its annotation; ``path`` leads to the wrong part."""

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.path = path

    def put_under(self, step: str) -> None:
        """Prefix the path with the place of the value in a larger one."""
        self.path = step + self.path


def shown(text: str) -> str:
    """Quote a name from the wire, shortened for an error message.

    >>> shown("x" * 1000)
    "'xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx...'"
    """
    return repr(text if len(text) <= _MAX_SHOWN else f"{text[: _MAX_SHOWN - 1]}...")


def compile_check(annotation: Any, is_message: Callable[[type], bool]) -> Check:
    """Return the check for an annotation; raises `TypeError` if values cannot be checked against it.

    ``is_message`` returns whether the objects of a class can be sent.

    >>> check = compile_check(tuple[int, str | None], is_message=lambda kind: False)
    >>> check([1, None])
    (1, None)
    """
    return _compile(annotation, is_message, _MAX_DEPTH, {})


def _compile(annotation: Any, is_message: Callable[[type], bool], depth_left: int, aliases: dict[Any, Check]) -> Check:
    if not depth_left:
        raise TypeError("the annotation is nested too deep; does an alias contain itself?")

    def inner(part: Any) -> Check:
        return _compile(part, is_message, depth_left - 1, aliases)

    if type(annotation).__name__ == "TypeAliasType":  # in typing from Python 3.12 on
        if annotation not in aliases:  # once, however many paths lead to it
            aliases[annotation] = inner(annotation.__value__)
        return aliases[annotation]
    if (wrapped := _wrapped(annotation)) is not annotation:
        return inner(wrapped)
    origin = get_origin(annotation)
    if origin in _BARE and not hasattr(annotation, "__args__"):  # List, Tuple, Dict of typing
        return inner(origin)
    if origin in _MAKERS:
        return _MAKERS[origin](get_args(annotation), inner)
    if annotation is None or isinstance(annotation, type):
        return _class_check(annotation or type(None), is_message, inner)
    raise TypeError(_refusal(annotation))


def _wrapped(annotation: Any) -> Any:
    """Unwrap Annotated, Final or a NewType. Any other annotation is returned unchanged."""
    if get_origin(annotation) in {Annotated, Final}:
        return get_args(annotation)[0]
    if isinstance(origin := get_origin(annotation), type) and getattr(origin, "_clusterkit_unchecked", False):
        return origin  # the class of a reference's actor is not checked
    if origin is DottedVersionVectorSet:  # its values are not checked
        return DottedVersionVectorSet
    if isinstance(annotation, NewType):
        return annotation.__supertype__
    return annotation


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


def _class_check(kind: type, is_message: Callable[[type], bool], inner: Compile) -> Check:
    if kind in (Any, object):
        return _anything
    if kind in _ADMITTED:
        return _plain_check(kind)
    if kind in _BARE and not (kind is dict and is_message(kind)):  # in a message, a bare dict has str keys
        return inner(_BARE[kind])
    if issubclass(kind, Enum) and issubclass(kind, int | str) and not issubclass(kind, Flag):
        return _enum_check(kind)
    if is_message(kind):
        return _instance_check(kind, (kind,))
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


def _list_maker(args: tuple[Any, ...], inner: Compile) -> Check:
    [part] = args
    return _elements_check(f"list[{_named(part)}]", inner(part))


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


def _tuple_maker(args: tuple[Any, ...], inner: Compile) -> Check:
    if args[1:] == (...,):
        check_all = _elements_check(f"tuple[{_named(args[0])}, ...]", inner(args[0]))
        return lambda value: tuple(check_all(value))
    checks = [inner(argument) for argument in args]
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


def _dict_maker(args: tuple[Any, ...], inner: Compile) -> Check:
    key, part = args
    check_key, check_one, expected = inner(key), inner(part), f"dict[{_named(key)}, {_named(part)}]"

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


def _set_maker(args: tuple[Any, ...], inner: Compile) -> Check:
    """Return the check for a set. Sets and frozensets accept each other's values."""
    [part] = args
    check_one, expected = inner(part), f"a set of {_named(part)}"

    def check(value: Any) -> Any:
        if not isinstance(value, set | frozenset):
            raise _unlike(expected, value)
        return type(value)(map(check_one, value))

    return check


def _union_maker(args: tuple[Any, ...], inner: Compile) -> Check:
    checks = [inner(argument) for argument in args]
    expected, takes_none = " | ".join(map(_named, args)), type(None) in args

    def check(value: Any) -> Any:
        if value is None and takes_none:
            return None
        deepest = _unlike(expected, value)
        for check_member in checks:
            try:
                return check_member(value)
            except Mismatch as error:
                if len(error.path) > len(deepest.path):
                    deepest = error  # this member accepts all but one part
        raise deepest

    return check


def _literal_maker(args: tuple[Any, ...], inner: Compile) -> Check:  # noqa: ARG001 - all makers have this signature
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


_MAKERS: dict[Any, Callable[[tuple[Any, ...], Compile], Check]] = {
    list: _list_maker,
    tuple: _tuple_maker,
    dict: _dict_maker,
    set: _set_maker,
    frozenset: _set_maker,
    Union: _union_maker,
    types.UnionType: _union_maker,
    Literal: _literal_maker,
}
