"""Sends the arguments of a handler or constructor whose decorator may supply some of them.

Nothing says which parameters such a decorator fills. With ``(conn, place, tags)`` and two arguments, these may be for
``conn`` and ``place``, or for ``place`` and ``tags``. We need not know: the sender finds an annotation under which an
argument arrives as it was sent. If that belongs to a later parameter, it tells the receiver so. It looks for one only
if a required parameter is left over, or if some argument does not suit the parameter at its own position.
"""

from functools import cached_property, partial
from typing import Any

from clusterkit.core.values.codecs.base import PLAIN, SCALARS, Tagged, convert_at
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.payload import PayloadError, decode, encode_wide
from clusterkit.core.values.signatures import ArgumentsCodec, LazyCodec
from clusterkit.errors import UnsupportedPayload

SUPPLIED = ". If a decorator supplies an argument, it must set __signature__ to the parameters that callers give"
_LATER = "argument of a decorated function"  # the tag of [index of the parameter, value]


class DecoratedArguments(ArgumentsCodec):
    """Positional arguments, each of which may be meant for a later parameter if there are fewer than parameters."""

    packs = True
    _counts_required = True

    @cached_property
    def _alone(self) -> list[LazyCodec]:
        return [LazyCodec(partial(self.codec_at, index)) for index in range(len(self.parts))]

    def pack(self, value: Any) -> Any:
        """Pack each argument by the first annotation that keeps its classes, or else by its own position."""
        packed = super().pack(value)
        is_short = self._counts_required and any(one.default is one.empty for one in self.parameters[len(value) :])
        if not is_short and all(map(self._may_be_own, range(len(value)), value, packed, strict=False)):
            return packed
        spare = len(self.parts) - len(value) - (self.parts[-1] is PLAIN)
        return [convert_at(index, partial(self._pack_at, index, spare), item) for index, item in enumerate(value)]

    def _may_be_own(self, index: int, item: Any, packed: Any) -> bool:
        """Return whether the parameter at an argument's own position takes it. Only a doubtful one is sent on trial."""
        if (codec := self.codec_at(index)) is PLAIN:
            return type(item) in SCALARS or self._keeps(index, item)
        outline = list(packed) if isinstance(packed, tuple) else packed
        return codec.matches_shallowly(outline) or self._keeps(index, item)

    def _pack_at(self, index: int, spare: int, item: Any) -> Any:
        later = [at for at in range(index + 1, index + spare + 1) if self.parts[at] is not PLAIN]
        for at in later if later and not self._keeps(index, item) else ():
            if self._keeps(at, item):
                return self._pack_later(at, item)
        return self.codec_at(index).pack(item)

    def _pack_later(self, at: int, item: Any) -> Tagged:
        return Tagged(_LATER, [at, self.parts[at].pack(item)])

    def _keeps(self, index: int, item: Any) -> bool:
        codec = self._alone[index]
        try:
            return bool(_classes(decode(encode_wide(item, "args", codec), "args", codec)) == _classes(item))
        except UnsupportedPayload, PayloadError:
            return False

    def unpack(self, value: Any) -> Any:
        """Unpack each argument by the annotation that packed it."""
        if type(value) is not list:
            return super().unpack(value)
        return [convert_at(index, partial(self._unpack_at, index), item) for index, item in enumerate(value)]

    def _unpack_at(self, index: int, item: Any) -> Any:
        match item:
            case Tagged(value=[int(at), inner]) if item.tag == _LATER and at > index:
                return self.codec_at(at).unpack(inner)
        return self.codec_at(index).unpack(item)


class StoredArguments(DecoratedArguments):
    """The arguments of a job. They are checked and bound by their positions, so none may be for a later parameter."""

    _counts_required = False  # binding has shown that the others are given by name

    def _pack_later(self, at: int, item: Any) -> Tagged:  # noqa: ARG002 - it refuses
        raise Mismatch(f"this has the type of the later parameter {self.name_at(at)}{SUPPLIED}")


def _classes(value: Any) -> Any:
    """Return the class of a value, with the classes in a list, a tuple or a dict."""
    if isinstance(value, dict):
        return type(value), [*map(_classes, value.items())]
    return (type(value), [*map(_classes, value)]) if isinstance(value, (list, tuple)) else type(value)
