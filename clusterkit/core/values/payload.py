"""Converts users' values to msgpack and back, within the receiver's limits.

Without annotations, a payload may contain None, bool, int (64 bits), float, str, bytes, datetimes with a time zone,
lists, tuples, dicts with str keys, numpy arrays and numbers, and objects of classes marked with `message`. It may be at
most 64 levels deep and 65,536 elements wide. A tuple arrives as a list, a bytearray as bytes, and a datetime in UTC,
except that the fields of a message arrive as annotated. With a handler's annotations
(`clusterkit.core.values.signatures`), many more types can be sent. Arguments and results between members may be wider
(`clusterkit.core.values.wide`).

The *sender* checks everything, because msgpack packs several things that the receiver would reject, such as int keys
and values nested too deeply. `UnsupportedPayload` gives the path of the wrong part.

A message is an extension of type 1 that holds another payload, ``[name, fields]``. A value of another type
(`clusterkit.core.values.codecs.base`) is an extension of type 2 that holds ``[tag, plain value]``.

This module is the plain path, and chooses its shortcut for long containers (`clusterkit.core.values.columns`).

Pickle is not used, because it would run code chosen by the sender. A value is packed when it is sent, not when its
record is written. So an error is raised at the line that caused it, and later changes to a list do not affect it.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgpack

from clusterkit.core.values.codecs.base import PLAIN, Tagged
from clusterkit.core.values.codecs.zones import with_zones
from clusterkit.core.values.columns.forms import Column, as_rows, is_in_columns, pack_columns, rows_of, unpack_columns
from clusterkit.core.values.columns.packing import Packing
from clusterkit.core.values.columns.unpacking import Unpacking, holds_many
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.opening import (
    Extension,
    Keeper,
    Open,
    PayloadError,
    as_plain,
    open_value,
    refuse,
    unpack_long,
)
from clusterkit.core.values.packer import new_packer, pack
from clusterkit.core.values.payload_checks import (
    FEW_SCALARS,
    HAS_ARRAY,
    MAX_DEPTH,
    MAX_WIDTH,
    OPAQUE,
    SCALARS,
    SEQUENCES,
    ManyError,
    blame,
    check_payload,
    least_size,
    misfit,
    plain_levels,
    plain_size,
    unsupported,
)
from clusterkit.core.values.references import STORING, received_by
from clusterkit.core.values.segments import (
    LONG,
    MESSAGE_EXT,
    NARROW,
    TYPED_EXT,
    Detached,
    Segments,
    holds_long,
    segments_of,
)
from clusterkit.core.values.signatures import UNTYPED, LazyCodec
from clusterkit.core.values.stored import with_moves
from clusterkit.core.values.wide import Wide, WideReader
from clusterkit.errors import MessageTooLarge, UnsupportedPayload

__all__ = [
    "MAX_DEPTH",
    "MAX_WIDTH",
    "MESSAGE_EXT",
    "TYPED_EXT",
    "UNLIMITED",
    "Packed",
    "PayloadError",
    "Shared",
    "convert",
    "decode",
    "decode_plain",
    "decode_without_messages",
    "encode",
    "encode_stored",
    "encode_wide",
    "is_far_too_large",
]

UNLIMITED = 1 << 62
LARGEST = 1 << 30  # bytes; no setting allows a larger payload
SLACK = 1 << 20  # bytes by which a value may exceed its maximum and still be packed, so that its size is known
_FEW = 512  # bytes of a payload that the shortcut cannot read faster


def _flat_packer() -> Callable[[Any], bytes]:
    """Return a packer for scalars that all threads may share. It runs no Python code if msgpack is compiled."""
    return new_packer().pack if msgpack.Packer.__module__ == "msgpack._cmsgpack" else pack


_pack_flat = _flat_packer()
_unpack: Callable[..., Any] = msgpack.unpackb


class Packed(bytes):
    """A payload that is already packed, by a client or with a ``type=``: `encode` keeps it as it is."""

    __slots__ = ()


class Shared:
    """Arguments for several receivers. `encode` packs them once for all that have the same limits."""

    __slots__ = ("payloads", "value")

    def __init__(self, value: Any) -> None:
        self.value = value
        self.payloads: dict[tuple[Any, ...], bytes] = {}


def encode(
    value: Any,
    root: str = "args",
    codec: LazyCodec | None = None,
    limit: int = UNLIMITED,
    maximum: int = UNLIMITED,
    in_columns: bool = False,
) -> bytes:
    """Pack a value; raises `UnsupportedPayload`.

    Paths in errors begin with ``root``. With the ``codec`` of a handler, the value may have the types that its
    annotations name. A payload of more than ``limit`` bytes is returned as a `Detached`. With a ``limit``, which
    only messages have, the payload may be wide, and is then a `Detached` too.

    A value whose `least_size` is far above the ``maximum`` is not packed, because the copy could exhaust the memory.
    That raises `MessageTooLarge`, or with a ``limit`` gives a `Detached` that has only its size. The caller must still
    check the size of the result.

    ``in_columns`` says that the reader takes a payload in columns (`clusterkit.core.values.columns`). Such a payload is
    within the ``limit`` and the ``maximum`` only if it would also be as rows.

    >>> decode(encode([1, ("two", 3.0)]))
    [1, ['two', 3.0]]
    """
    global _pack_flat  # noqa: PLW0603 - it is replaced after an error

    # The fast path is for a scalar or a flat sequence of scalars. Anything else goes to `_encode_any`.
    kind, size = type(value), 0
    if (kind is tuple or kind is list) and len(value) <= MAX_WIDTH and (codec is None or not codec.is_ambiguous):
        for item in value:
            kind = type(item)
            if kind is str or kind is bytes:
                size += len(item)
            elif kind not in SCALARS:
                return _encode_any(value, root, codec, limit, maximum, limit != UNLIMITED, in_columns)
    elif kind is str or kind is bytes:
        size = len(value)
    elif kind not in SCALARS:
        return _encode_any(value, root, codec, limit, maximum, limit != UNLIMITED, in_columns)
    if size > limit or size > SLACK:
        return _encode_any(value, root, None, limit, maximum)

    try:  # only short scalars, as in nearly all arguments and results
        packed = _pack_flat(value)
    except OverflowError, ValueError, TypeError:
        _pack_flat = _flat_packer()
        return _encode_any(value, root, None, limit, maximum)  # raises the error with its path
    return packed if len(packed) <= limit else Detached.of([packed])


def encode_stored(value: Any, root: str, codec: LazyCodec | None = None, maximum: int = UNLIMITED) -> bytes:
    """Like `encode`, for a value that may outlive the actors: it may contain no reference to one run of an actor."""
    if type(value) in SCALARS:
        return encode(value, root, codec, UNLIMITED, maximum)
    token = STORING.set(True)
    try:
        return encode(value, root, codec, UNLIMITED, maximum)
    finally:
        STORING.reset(token)


def encode_wide(value: Any, root: str, codec: LazyCodec | None = None, maximum: int = UNLIMITED) -> bytes:
    """Like `encode`, for a message that only this release reads, as on its own node. May return a `Wide`.

    The same limits apply as to a message between members.
    """
    if type(value) in SCALARS or _is_flat(value):
        return encode(value, root, codec, UNLIMITED, maximum)
    return _encode_any(value, root, codec, UNLIMITED, maximum, may_be_wide=True, in_columns=True)


def _encode_any(
    value: Any,
    root: str,
    codec: LazyCodec | None,
    limit: int,
    maximum: int,
    may_be_wide: bool = False,
    in_columns: bool = False,
) -> bytes:
    """Convert, check and pack any value, with the arguments and the results of `encode`."""
    if type(value) is Packed:
        packed = bytes(value if in_columns else as_rows(value))
        return packed if len(packed) <= limit else Detached.of([packed])
    if type(value) is Shared:
        if (key := (root, codec, limit, maximum, may_be_wide, in_columns)) not in value.payloads:
            value.payloads[key] = _encode_any(value.value, *key)
        return value.payloads[key]

    # Plain containers of scalars are ready, unless the codec may tag values. Anything else is measured, and then
    # converted and checked. A long container ends that walk, for the sake of the shortcut.
    size = plain_size(value, limit, {}) if codec is None or not codec.packs else -1
    is_ready = size >= 0
    refusal = None
    maximum = min(maximum, LARGEST)
    known: dict[int, Any] = {}
    try:
        size = size if is_ready else least_size(value, known, stops=True)
    except ManyError:
        with suppress(Exception):
            return _pack_by_columns(value, root, codec, limit, maximum, may_be_wide, in_columns)
        size = least_size(value, known := {})
    if not is_ready and size <= maximum + SLACK:
        value, refusal = _convert(value, root, codec, may_be_wide)
        if OPAQUE in known:
            size = least_size(value, {})

    # Do not pack a value that is far too large, because the copy could exhaust the memory.
    if size > maximum + SLACK:
        if limit == UNLIMITED:
            raise MessageTooLarge(f"{root}: at least {size:,} bytes when packed; the maximum is {maximum:,}")
        return Detached.too_large(size)

    # With a `limit`, bytes above it become segments of their own, so that they are not copied. A wide payload is always
    # packed whole.
    try:
        long = LONG if size > limit else limit
        if (size > limit or not is_ready) and refusal is None and limit != UNLIMITED and holds_long(value, long):
            return Detached.of(segments_of(value, long, pack))
        packed = pack(value)
    except (OverflowError, ValueError, TypeError, Mismatch) as error:  # UnicodeEncodeError is a ValueError
        blame(value, root)
        raise UnsupportedPayload(f"{root}: {error}", path=root) from error

    if refusal is not None:
        return _wide(packed, refusal, limit)
    return packed if len(packed) <= limit else Detached.of([packed])


def _pack_by_columns(
    value: Any, root: str, codec: LazyCodec | None, limit: int, maximum: int, may_be_wide: bool, in_columns: bool
) -> bytes:
    """Take the shortcut, or raise any exception."""
    packing = Packing(maximum, may_be_wide=may_be_wide and in_columns)
    column = packing.column(PLAIN if codec is None else codec.inner, [value])
    packed, size = pack_columns(column, is_wide=packing.is_wide) if in_columns else (b"", 0)
    if not packed or size > maximum:
        size = len(packed := pack(*rows_of(column)))
    if packing.is_wide:
        return _wide(packed, unsupported(f"{root}: a list or dict has more than {MAX_WIDTH} elements", root), limit)
    return packed if size <= limit else Detached.of([packed])


def _wide(packed: bytes, refusal: UnsupportedPayload, limit: int) -> bytes:
    """Return a wide payload. It carries the error to raise if the receiver turns out not to accept it."""
    wide = Wide(packed)
    wide.refusal = refusal
    return wide if limit == UNLIMITED else Detached.of([wide])


def is_far_too_large(value: Any, maximum: int = LARGEST) -> bool:
    """Return whether `encode` refuses a value without looking at each part. No other code may walk such a value."""
    try:
        return least_size(value, {}) > min(maximum, LARGEST) + SLACK
    except BaseException:  # noqa: BLE001 - a user's class may raise anything, and will do so again when it is packed
        return False


def _is_flat(value: Any) -> bool:
    return type(value) in SEQUENCES and len(value) <= MAX_WIDTH and SCALARS.issuperset(map(type, value))


def convert(value: Any, root: str, codec: LazyCodec | None) -> Any:
    """Convert and check a value by its annotations. Scalars and flat sequences of them are never converted."""
    return _convert(value, root, codec, may_be_wide=False)[0]


def _convert(
    value: Any, root: str, codec: LazyCodec | None, may_be_wide: bool
) -> tuple[Any, UnsupportedPayload | None]:
    """Return the converted value, and the error that `check_payload` returns if the value is wide."""
    if codec is None or type(value) is bytes or (_is_flat(value) and not codec.is_ambiguous):
        return value, check_payload(value, root, codec, may_be_wide=may_be_wide)
    if not codec.packs:  # the codec is needed only for a value such as a numpy number where the annotation says int
        try:
            refusal = check_payload(value, root, None, may_be_wide=may_be_wide)
            if not HAS_ARRAY.get():
                return value, refusal
            HAS_ARRAY.set(False)
        except UnsupportedPayload:
            pass
    try:
        value = codec.inner.pack(value)
    except Mismatch as error:
        raise misfit(error, root) from error
    except RecursionError:  # an object contains itself
        raise unsupported(f"{root}: nested deeper than {MAX_DEPTH}", root) from None
    return value, check_payload(value, root, codec, may_be_wide=may_be_wide)


def decode(
    data: bytes | Segments,
    root: str = "args",
    codec: LazyCodec | None = None,
    receiver: Any = None,
    is_stored: bool = False,
) -> Any:
    """Unpack a payload; raises `PayloadError` for invalid bytes and beyond the limits of `encode`.

    Objects of classes marked with `message` are checked and built. With the ``codec`` of a handler, values arrive as
    its annotations say. Paths in errors begin with ``root``. References belong to the kernel ``receiver``, by default
    to the context's kernel. ``is_stored`` chooses the rules for classes that have moved
    (`clusterkit.core.values.stored`).
    """
    try:  # an array has at most as many elements as bytes, so short payloads need no limit
        if type(data) is bytes and len(data) <= MAX_WIDTH:
            value = _unpack(data, timestamp=3, ext_hook=Extension)
        else:
            value = _parse(data)
    except Exception as error:  # StackError and others have no common base
        if not is_in_columns(data):
            raise PayloadError(f"{type(error).__name__}: {error}", root) from error
    else:
        # Unless the value is a scalar or a short flat list, check its parts and build its objects.
        if type(value) is list and len(value) <= NARROW:
            for item in value:
                if type(item) not in SCALARS:
                    return _decode_parts(data, value, root, codec, receiver, is_stored)
        elif type(value) not in SCALARS:
            return _decode_parts(data, value, root, codec, receiver, is_stored)
        if codec is None or codec.is_plain:  # nearly all arguments and results
            return value
        return _converted(value, root, codec, None, is_flat=True)

    try:
        column = unpack_columns(data, WideReader(Extension).unpack if type(data) is Wide else unpack_long)
        return received_by(receiver, _read_columns, column, codec)
    except Exception as error:
        if (rows := as_rows(data)) is data:
            raise PayloadError(f"invalid columns: {error!r}", root) from error
    return decode(rows, root, codec, receiver, is_stored)


def _parse(data: bytes | Segments) -> Any:
    if type(data) is Wide:
        return WideReader(Extension).unpack(data)
    return data.read(unpack_long, Extension.of) if isinstance(data, Segments) else unpack_long(data)


def _decode_parts(
    data: bytes | Segments, value: Any, root: str, codec: LazyCodec | None, receiver: Any, is_stored: bool
) -> Any:
    """Open the parsed ``value`` of ``data``: by the shortcut if it has a long container, and else on the plain path."""
    if len(data) > _FEW:
        try:
            if holds_many(value, NARROW if codec and codec.unpacks else FEW_SCALARS):  # those cost a call each
                return received_by(receiver, _read_columns, [value], codec)
        except Exception:  # noqa: BLE001 - the plain path decides
            value = _parse(data)  # validators may have changed it
    try:
        return _converted(value, root, codec, receiver)
    except PayloadError as error:
        # The payload may name a class by its former module. If so, try again with the present name.
        is_unfit = isinstance(error.__cause__, Mismatch)  # and not beyond a limit
        if not (is_unfit and codec):
            raise
        moved = with_moves(bytes(data), codec.inner, is_stored=is_stored)
        if not moved:
            raise
        return _converted(unpack_long(moved), root, codec, receiver)


def _read_columns(column: Column, codec: LazyCodec | None) -> Any:
    """Take the shortcut for a column with one value, or raise any exception."""
    if isinstance(column, list) and not (codec and codec.unpacks) and plain_levels(column, 1, is_received=True) >= 0:
        [value] = column  # the codec passes on plain data of any type
    else:
        [value] = Unpacking().plan(PLAIN if codec is None else codec.inner, column, _opener_for(codec))()
    return value


def _opener_for(codec: LazyCodec | None) -> Open:
    if codec is None:
        return refuse
    return as_plain if codec is UNTYPED.result or codec.is_untyped else Keeper(is_argument=not codec.is_result)


def _converted(value: Any, root: str, codec: LazyCodec | None, receiver: Any, is_flat: bool = False) -> Any:
    opener: Any = None
    if not is_flat:
        try:
            value = open_value(value, MAX_DEPTH, opener := _opener_for(codec), receiver)
        except PayloadError as error:
            error.put_under(root)
            raise
    if codec is None or opener is as_plain or not ((opener and opener.has_tags) or codec.unpacks):
        return value
    try:
        return codec.inner.unpack(value)
    except Mismatch as error:
        why = codec.explain(root + error.path)
        raise PayloadError(f"{error.reason}: {why}" if why else error.reason, root + error.path) from error


def decode_without_messages(data: bytes) -> Any:
    """Unpack a payload with None in place of each message and tagged value, so unknown classes do no harm."""
    try:
        value = _unpack(data, timestamp=3, ext_hook=_leave_out, max_array_len=MAX_WIDTH, max_map_len=MAX_WIDTH)
    except Exception as error:  # StackError and others have no common base
        raise PayloadError(f"{type(error).__name__}: {error}") from error
    return open_value(value, MAX_DEPTH, refuse)


def _leave_out(code: int, data: bytes) -> None:
    Extension(code, data)


def decode_plain(data: bytes) -> Any:
    """Unpack a payload for display, with a dict of fields in place of each message. Raises `PayloadError`."""
    try:
        return _unpack(data, timestamp=3, ext_hook=_plain_ext, max_array_len=MAX_WIDTH, max_map_len=MAX_WIDTH)
    except Exception as error:  # StackError and others have no common base
        raise PayloadError(f"{type(error).__name__}: {error}") from error


def _plain_ext(code: int, data: bytes) -> Any:
    Extension(code, data)
    tag, *content = decode_plain(data)
    node = with_zones(Tagged(tag, *content)) if content[1:] else Tagged(tag, *content)
    return content[0] if code == MESSAGE_EXT else node.plain if type(node) is Tagged else node
