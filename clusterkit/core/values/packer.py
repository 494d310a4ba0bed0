"""Packs a value that has been converted and checked (`clusterkit.core.values.payload`)."""

from collections import deque
from datetime import datetime
from typing import Any

import msgpack

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.codecs.singles import is_array, marked_array
from clusterkit.core.values.codecs.zones import timestamp_of
from clusterkit.core.values.message_types import sent_type_of
from clusterkit.core.values.segments import MESSAGE_EXT, TYPED_EXT

_KEPT = 4 << 20  # bytes of a value after which its packer is dropped, because a packer never shrinks


def _pack_object(value: Any) -> msgpack.ExtType | msgpack.Timestamp:
    """Pack a message or a tagged value, for msgpack."""
    if type(value) is Tagged:
        content = [value.tag, value.value] if value.unset is None else [value.tag, value.value, value.unset]
        return msgpack.ExtType._make((TYPED_EXT, pack(content)))  # without the constructor's checks
    kind = sent_type_of(value)
    if kind is None:
        if isinstance(value, datetime):  # of a subclass
            return timestamp_of(value)
        if is_array(value):
            return _pack_object(marked_array(value))
        raise TypeError(f"{type(value).__name__} cannot be sent")
    return msgpack.ExtType(MESSAGE_EXT, pack([kind.name, kind.tagged(kind.read(value))]))


def new_packer() -> msgpack.Packer:
    """Return a packer that knows messages and tagged values."""
    return msgpack.Packer(autoreset=True, use_bin_type=True, datetime=True, default=_pack_object)


_idle: deque[msgpack.Packer] = deque(maxlen=16)


def pack(value: Any) -> bytes:
    """Pack with an unshared packer, because other threads or nested objects may be packing at the same time."""
    try:
        packer = _idle.pop()
    except IndexError:
        packer = new_packer()
    packed: bytes = packer.pack(value)
    if len(packed) <= _KEPT:
        _idle.append(packer)
    return packed
