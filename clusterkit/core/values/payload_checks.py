"""The sender's checks of a payload. They reject whatever the receiver would, with the path of the wrong part."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import lru_cache
from itertools import chain
from operator import attrgetter, length_hint, methodcaller
from typing import Any

import msgpack

from clusterkit.base.introspection.libraries import is_init_var
from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.codecs.objects import registered_codec
from clusterkit.core.values.codecs.singles import check_array, check_moment, is_array
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.message_types import MessageType, sent_type_of
from clusterkit.core.values.records import DataclassRecord, is_model, is_record, record_of
from clusterkit.core.values.segments import NARROW
from clusterkit.core.values.signatures import UNTYPED, LazyCodec
from clusterkit.core.values.wide import MAX_ITEMS, REFUSES_WIDE
from clusterkit.core.values.wide import MAX_WIDTH as MAX_WIDTH  # noqa: PLC0414
from clusterkit.errors import UnsupportedPayload

MAX_DEPTH = 64
MAX_WALKED = 4_000_000  # elements that are copied into columns at most; a shared part is copied for each of its places
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
STR_ONLY = frozenset({str})
SEQUENCES = (list, tuple)
_TEXTS = frozenset({str, bytes})
_NUMBERS = SCALARS - _TEXTS  # and None
_CONTAINERS = frozenset({list, tuple, dict})
_PLAIN = SCALARS | _CONTAINERS
_RECEIVED = _PLAIN - {tuple} | {datetime}
_STRINGS = (str, bytes, bytearray)
_LEAVES = (str, bytes, bytearray, memoryview, int, float)
_READERS: dict[Any, Callable[[Any], Collection[Any]]] = {
    Mapping: methodcaller("values"),
    Tagged: lambda tagged: [tagged.value],
    list | tuple | AbstractSet: lambda container: container,
}
_REMEMBERED = 1_024  # the size from which remembering a plain part costs little, compared with packing it
FEW_SCALARS = 128  # the plain path handles so many in the time that the shortcut needs for an object around them
FEW_CONTAINERS = 256  # so many short ones may all differ, and then the shortcut is slower
OPAQUE = 0  # the id of no object
HAS_ARRAY: ContextVar[bool] = ContextVar("clusterkit_has_array", default=False)
"""Whether a check has passed a numpy value since this was last cleared. An annotation may have to convert it."""
_ITEMS: ContextVar[list[int] | None] = ContextVar("items", default=None)
"""While a wide payload is checked: a list with the number of its elements so far."""


def is_plain(value: Any, limit: int) -> bool:
    """Return whether a value has a `plain_size`."""
    return plain_size(value, limit, {}) >= 0


def plain_size(value: Any, limit: int, known: dict[Any, Any], depth: int = 1) -> int:
    """Return the `least_size` of valid lists, tuples and dicts of scalars, and -1 for any other value.

    This is like `check_value`, but builds no paths. The result is also -1 if a container of at most `NARROW` elements
    holds `bytes` longer than ``limit``, and it may be -1 for a size beyond `MAX_WALKED`. ``known`` has the sizes of the
    larger parts so far, by their id and depth.
    """
    kind = type(value)
    if kind is dict and STR_ONLY.issuperset(map(type, value)):
        value = value.values()
    elif kind is not list and kind is not tuple:
        return -1
    if depth > MAX_DEPTH or len(value) > MAX_WIDTH:
        return -1

    if len(value) > NARROW:
        size = plain_levels(value, depth + 1)
        return size if size < 0 else len(value) + size

    size, inner, last = len(value), 0, None
    for item in value:
        kind = type(item)
        if kind is str or (kind is bytes and len(item) <= limit):
            size += len(item)
        elif kind not in _NUMBERS:
            if item is not last:  # otherwise it is a list such as `[row] * 1000`
                last = item
                inner = (known and known.get((id(item), depth))) or plain_size(item, limit, known, depth + 1)
            if inner < 0 or size > MAX_WALKED:
                return -1
            if inner > _REMEMBERED:
                known[id(item), depth] = inner
            size += inner
    return size


def plain_levels(values: Collection[Any], depth: int, *, is_received: bool = False) -> int:
    """Return the sum of the `plain_size` of many values, or -1. It takes one level at a time, so its loops run in C.

    Values that were received are only checked, and may also be datetimes.
    """
    size = walked = 0
    for _ in range(depth, MAX_DEPTH + 2):  # the last level may only have scalars
        kinds = set(map(type, values))
        if not kinds <= (_RECEIVED if is_received else _PLAIN):
            return -1
        if not (is_received or kinds <= _NUMBERS):
            size += sum(map(length_hint, values))  # 0 for a number or None
        if kinds.isdisjoint(_CONTAINERS):
            return size

        # Count the elements before they are copied.
        containers = values if kinds <= _CONTAINERS else [value for value in values if type(value) in _CONTAINERS]
        walked += (elements := sum(map(len, containers)))
        if walked > MAX_WALKED or (elements > MAX_WIDTH and max(map(len, containers)) > MAX_WIDTH):
            return -1
        if dict in kinds:
            dicts = [value for value in containers if type(value) is dict]
            if not STR_ONLY.issuperset(map(type, chain.from_iterable(dicts))):
                return -1
            containers = [*map(dict.values, dicts), *(value for value in containers if type(value) is not dict)]
        values = [*chain.from_iterable(containers)]
    return -1


def is_many(parts: Collection[Any], few_scalars: int = FEW_SCALARS) -> bool:
    """Return whether the shortcut (`clusterkit.core.values.columns`) gains for more than `NARROW` parts."""
    return len(parts) > few_scalars or type(next(iter(parts))) not in SCALARS


class ManyError(Exception):
    """`least_size` has met many values, and was told to stop there."""


def least_size(value: Any, known: dict[int, tuple[int, Any]], depth: int = 1, stops: bool = False) -> int:
    """Return a lower bound of a value's packed size: the length of its text and bytes, and 1 for each element.

    Converting, checking and packing visit a shared part once for each place in which it occurs, so they may never end.
    This visits it once, and so must come first. ``known`` is filled with the size of each part, by its id, and keeps
    the part alive. It gets the key `OPAQUE` if some part has a size only after it is converted. With ``stops``,
    it raises `ManyError` at a container that `is_many`, or beyond `FEW_CONTAINERS`.

    >>> value = ["abc"]
    >>> for _ in range(40):
    ...     value = [value, value]
    >>> least_size(value, {})
    6597069766654
    """
    kind: Any = type(value)
    if (read := parts_reader(kind)) is None or depth > MAX_DEPTH:
        if _is_opaque(kind):
            known[OPAQUE] = 0, None
            if is_array(value):
                return int(value.size)  # an annotation may turn it into a list of small numbers
        return value.nbytes if kind is memoryview else len(value) if isinstance(value, _STRINGS) else 0
    try:
        parts = read(value)
    except Exception:  # noqa: BLE001 - a field may be the user's property; converting reports that, with its path
        return 0

    if (size := len(parts)) > MAX_WIDTH and REFUSES_WIDE.get():
        return 0  # it is refused before its elements are looked at
    if stops and (len(known) > FEW_CONTAINERS or (size > NARROW and is_many(parts) and not is_record(kind))):
        raise ManyError
    if size > NARROW and _NUMBERS.issuperset(map(type, parts)):
        parts = ()
    known[id(value)] = 0, value  # for a value that contains itself, which is later refused as too deep
    for part in parts:
        kind = type(part)
        if kind is str or kind is bytes:
            size += len(part)
        elif kind not in _NUMBERS:
            size += known[id(part)][0] if id(part) in known else least_size(part, known, depth + 1, stops)
    known[id(value)] = size, value
    return size


@lru_cache(maxsize=1024)
def _is_opaque(kind: type) -> bool:
    return hasattr(kind, "nbytes") or any(map(registered_codec, kind.__mro__))


@lru_cache(maxsize=1024)
def parts_reader(kind: type) -> Callable[[Any], Collection[Any]] | None:
    """Return a function that gives the elements or fields of a class's objects, if they are sent as they are."""
    if any(map(registered_codec, kind.__mro__)):  # it may compress them, or leave them out
        return None
    if not is_record(kind):
        return next((read for base, read in _READERS.items() if issubclass(kind, base)), None)
    record = record_of(kind)
    if isinstance(record, DataclassRecord) and len(record.names) > 1:
        return attrgetter(*record.names)  # several times as fast
    return lambda value: record.peek(value).values()


class _NeedsTypeError(Exception):
    """A value could be sent only if its type were known.

    ``advice`` applies to any payload. ``with_types`` is added where an annotation could give the type.
    """

    def __init__(self, path: str, problem: str, advice: str, with_types: str) -> None:
        self.path, self.problem, self.advice, self.with_types = path, problem, advice, with_types


class _TooWideError(Exception):
    """A container has more than `MAX_WIDTH` elements. The arguments are its path and its length."""


def check_payload(
    value: Any, root: str, codec: LazyCodec | None, *, may_be_wide: bool = False
) -> UnsupportedPayload | None:
    """Raise `UnsupportedPayload` for a value that the receiver would refuse, with advice that fits its ``codec``.

    With ``may_be_wide``, the error for a valid wide payload (`clusterkit.core.values.wide`) is returned instead.
    """
    try:
        check_value(value, root, 1)
    except _TooWideError as error:
        path, length = error.args
        refusal = unsupported(f"{path}: {length} elements; the maximum is {MAX_WIDTH}", path)
        if not may_be_wide:
            raise refusal from None
    except _NeedsTypeError as error:
        advice = error.advice
        if codec is not None and codec.follows_annotations:
            advice = f": {why}" if (why := codec.explain(error.path)) else advice + error.with_types
        elif root == "value" and codec in (None, UNTYPED.result):
            advice += "; node.store, node.topic and CacheGroup take such a value with type="
        raise unsupported(f"{error.path}: {error.problem}{advice}", error.path) from None
    else:
        return None

    # The payload is wide. Check it again, this time with a limit on all its elements together.
    token = _ITEMS.set([0])
    try:
        check_payload(value, root, codec)
    finally:
        _ITEMS.reset(token)
    return refusal


def check_value(value: Any, path: str, depth: int) -> None:
    """Check a part of a payload for `check_payload`. Flat containers are checked at C speed."""
    if type(value) in SCALARS:
        return
    if isinstance(value, dict):
        _check_dict(value, path, depth)
    elif isinstance(value, SEQUENCES) and not isinstance(value, msgpack.ExtType):
        _check_width(value, path, depth)
        if not SCALARS.issuperset(map(type, value)):
            for index, item in enumerate(value):
                check_value(item, f"{path}[{index}]", depth + 1)
    elif isinstance(value, datetime):
        _check_datetime(value, path)
    elif type(value) is Tagged:
        _check_tagged(value, path, depth)
    elif (kind := sent_type_of(value)) is not None:
        _check_message(value, kind, path, depth)
    elif is_array(value):
        _check_with(check_array, value, path)
        _check_tagged(Tagged("array", ["", value.shape, b""], [""]), path, depth)  # its form, without copying the data
        HAS_ARRAY.set(True)
    else:
        _check_leaf(value, path)


def _check_dict(value: dict[Any, Any], path: str, depth: int) -> None:
    _check_width(value, path, depth)
    if not STR_ONLY.issuperset(map(type, value)):
        for key in value:
            if not isinstance(key, str):
                raise _NeedsTypeError(
                    path,
                    f"the key {key!r} is of type {type(key).__name__}",
                    "; keys must be str",
                    ", unless the annotation names their type, for example dict[int, str]",
                )
    if not SCALARS.issuperset(map(type, value.values())):
        for key, item in value.items():
            if type(item) not in SCALARS:
                check_value(item, f"{path}[{key!r}]", depth + 1)


def _check_tagged(value: Tagged, path: str, depth: int) -> None:
    _check_width((), path, depth)
    if value.unset is not None:
        _count(1 + len(value.unset), path)
    if value.tag == "map":
        keys, values = value.value
        _count(2 + len(values), path)
        _check_width(keys, path, depth + 2)
        for key, item in zip(keys, values, strict=True):
            check_value(key, f"{path}: the key {key!r}", depth + 3)
            check_value(item, f"{path}[{key!r}]", depth + 3)
    elif type(value.value) is dict:  # of an object: its fields
        _check_width(value.value, path, depth + 1)
        for name, item in value.value.items():
            if type(item) not in SCALARS:
                check_value(item, f"{path}.{name}", depth + 2)
    elif type(value.value) not in SCALARS:
        check_value(value.value, path, depth + 1)


def _check_message(value: Any, kind: MessageType, path: str, depth: int) -> None:
    _check_width((), path, depth)
    fields, unconverted = _read(value, kind, path)
    _count(len(fields), path)
    for name, field in fields.items():
        check_value(field, f"{path}.{name}", depth + 1)
    try:
        kind.check(unconverted)
    except Mismatch as error:
        raise misfit(error, path) from error


def _read(value: Any, kind: MessageType, path: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the fields of a message twice: first converted for sending, and then unconverted."""
    try:
        fields = kind.read(value)
        return kind.tagged(fields), fields
    except Mismatch as error:
        raise misfit(error, path) from error


def misfit(error: Mismatch, path: str) -> UnsupportedPayload:
    """Make the error for a value that does not fit its annotation."""
    return unsupported(f"{path}{error.path}: {error.reason}", path + error.path)


def _check_leaf(value: Any, path: str) -> None:
    """Raise unless a value without parts has a type that msgpack packs. The error names the most likely remedy."""
    if isinstance(value, memoryview) and not value.c_contiguous:
        raise unsupported(f"{path}: the memoryview is not contiguous; send bytes(view)", path)

    if not isinstance(value, _LEAVES):
        name = f"{type(value).__module__}.{type(value).__qualname__}"

        if isinstance(value, Awaitable):
            raise unsupported(f"{path}: {name} cannot be sent: is an `await` missing?", path)
        if advice := getattr(type(value), "_clusterkit_unsendable", ""):
            raise unsupported(f"{path}: {name} cannot be sent: {advice}", path)
        for field in filter(is_init_var, getattr(type(value), "__dataclass_fields__", {}).values()):
            problem = f"{name} cannot be sent, because its objects do not keep the InitVar {field.name}"
            remedy = "make that an ordinary field, or add the class with register_type, and name it in the annotation"
            raise unsupported(f"{path}: {problem}: {remedy}", path)

        is_class_of_actors = isinstance(value, type) and hasattr(value, "__handlers__")
        if is_class_of_actors or (callable(value) and path.endswith(".factory")):  # as in a `Child`
            advice = ": no code travels. To start an actor on another node, use node.start_on"
            raise _NeedsTypeError(path, f"{name} cannot be sent here", advice, "")

        # An annotation might help, and `check_payload` knows whether this payload can have one.
        remedy = "" if is_model(type(value)) else ", or mark the class with @message if it is your own"
        if is_model(kind := type(value)) and getattr(kind, "__parameters__", None):
            remedy = f", or build it as {kind.__name__}[...](...) with the type arguments of its annotation"
        raise _NeedsTypeError(
            path,
            f"{name} cannot be sent here",
            f": convert it to plain values{remedy}",
            ", or name exactly this type in the annotation (and add it with register_type if necessary)",
        )


def _check_with(check: Callable[[Any], None], value: Any, path: str) -> None:
    try:
        check(value)
    except Mismatch as error:
        raise misfit(error, path) from error


def _check_datetime(value: datetime, path: str) -> None:
    if type(value) is not datetime or value.tzinfo is not UTC:
        _check_with(check_moment, value, path)
    if value.tzinfo is None:
        raise _NeedsTypeError(path, f"{value!r} has no time zone", "; add one", ", or annotate it as datetime")


def _check_width(value: Any, path: str, depth: int) -> None:
    if depth > MAX_DEPTH:
        raise unsupported(f"{path}: nested deeper than {MAX_DEPTH}", path)
    if _ITEMS.get() is not None:
        _count(len(value), path)
    elif len(value) > MAX_WIDTH:
        raise _TooWideError(path, len(value))


def _count(elements: int, path: str) -> None:
    """Count the elements of a wide payload, as its receiver will."""
    if (items := _ITEMS.get()) is not None:
        items[0] += elements
        if items[0] > MAX_ITEMS:
            problem = f"the value has more than {MAX_ITEMS:,} elements in all, which is the maximum"
            raise unsupported(f"{path}: {problem}; send it in parts, or as bytes", path)


def blame(value: Any, path: str) -> None:
    """Raise `UnsupportedPayload` with the path of the scalar that msgpack cannot pack."""
    if isinstance(value, dict):
        for key, item in value.items():
            blame(key, f"{path}[{key!r}]")
            blame(item, f"{path}[{key!r}]")
    elif isinstance(value, SEQUENCES):
        for index, item in enumerate(value):
            blame(item, f"{path}[{index}]")
    elif type(value) is Tagged:
        blame(value.value, path)
    elif (kind := sent_type_of(value)) is not None:
        for name, item in _read(value, kind, path)[0].items():
            blame(item, f"{path}.{name}")
    elif isinstance(value, _LEAVES):
        try:
            msgpack.packb(value)
        except (OverflowError, ValueError, TypeError) as error:
            raise unsupported(f"{path}: {_reason(value, error)}", path) from error


def _reason(value: Any, error: Exception) -> str:
    if isinstance(value, int):
        return f"the int has {value.bit_length() + (value < 0)} bits; the maximum is 64"  # one is for the sign
    if isinstance(value, str):
        return "the str has a lone surrogate, which UTF-8 cannot encode"
    return str(error)


def unsupported(message: str, path: str) -> UnsupportedPayload:
    """Make the error for a value that cannot be sent."""
    return UnsupportedPayload(message, path=path)
