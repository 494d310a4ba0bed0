"""Reads payloads that an earlier version of the program has stored, whose classes may have moved to other modules.

A *tree* is a parsed payload in which none of the user's objects is built: plain values, and `Tagged` and `SavedMessage`
nodes. A node is tagged with the module and the name of its class. It belongs to a class that has moved if

- the annotation expects exactly one class of that name at its place, and names no class with that tag anywhere, and
- the old module, if it is loaded, does not still have a class of that name with other fields.

A `message` class needs no annotation, so it may also be the only marked class of that name, unless the old module
still exists and has not been imported. Nothing is imported here.

Messages between running nodes do not use these rules, because there an unknown name is more likely a missing import.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import msgpack

from clusterkit.values.codecs.base import PLAIN, SCALARS, Codec, Tagged, all_parts, map_parts
from clusterkit.values.codecs.containers import DictCodec, ListCodec, SetCodec, TypedDictCodec
from clusterkit.values.codecs.objects import ObjectCodec
from clusterkit.values.codecs.singles import PlainCodec, ValueCodec, home_of
from clusterkit.values.field_checks import Mismatch
from clusterkit.values.loaded_classes import class_at, former_module, is_unimported
from clusterkit.values.message_types import find_type, marked_types, type_of_class
from clusterkit.values.payload import MESSAGE_EXT, TYPED_EXT, PayloadError, decode
from clusterkit.values.signatures import LazyCodec


class SavedMessage(Tagged):
    """An object of a `message` class in a tree: the name of the class, and the fields."""

    __slots__ = ()


def parse_tree(packed: bytes) -> Any:
    """Return the tree of a payload. Raises `ValueError`."""
    return msgpack.unpackb(packed, timestamp=3, ext_hook=_node)


def _node(code: int, data: bytes) -> Tagged:
    return (SavedMessage if code == MESSAGE_EXT else Tagged)(*parse_tree(data))


def _pack_tree(tree: Any) -> bytes:
    packed: bytes = msgpack.packb(tree, datetime=True, default=_extension, buf_size=256)
    return packed


def _extension(node: Tagged) -> msgpack.ExtType:
    content = [node.tag, node.value] if node.unset is None else [node.tag, node.value, node.unset]
    return msgpack.ExtType(MESSAGE_EXT if type(node) is SavedMessage else TYPED_EXT, _pack_tree(content))


def decode_stored(packed: bytes, root: str, codec: LazyCodec) -> Any:
    """Like `decode`, but the classes may have moved since the payload was packed. Raises `PayloadError`."""
    try:
        return decode(packed, root, codec)
    except PayloadError:
        moved = None
        with suppress(ValueError, TypeError, RecursionError, Mismatch):  # it is damaged, as the first error says
            if follow_moves(tree := parse_tree(packed), codec.inner):
                moved = _pack_tree(tree)
        if moved is None:
            raise
    return decode(moved, root, codec)


def follow_moves(tree: Any, codec: Codec) -> dict[str, type]:
    """Give the nodes of moved classes their new tags, and return those classes by their old tags."""
    moves = _Moves(codec)
    moves.follow(tree, codec)
    return moves.found


def tag_of(kind: type) -> str:
    """Return the tag of the nodes of a dataclass, a model or an enum."""
    marked = type_of_class(kind)
    return home_of(kind) if marked is None else marked.name


def field_names(kind: type) -> list[str]:
    """Return the fields of a dataclass, a model or a named tuple, or the members of an enum."""
    holders = ("__dataclass_fields__", "__pydantic_fields__", "_fields", "__members__")
    return next((list(getattr(kind, holder)) for holder in holders if hasattr(kind, holder)), [])


def parts_of(tree: Any, codec: Codec) -> Iterable[tuple[str | int, Any, Codec]] | None:
    """Return the place, tree and codec of each part of a tree, or None if it is not this codec's kind of container."""
    parts: Iterable[tuple[Any, Any, Codec]] | None = None
    if isinstance(codec, ListCodec) and type(tree) is list:
        parts = ((index, part, codec.codec_at(index)) for index, part in enumerate(tree))
    elif isinstance(codec, SetCodec) and codec.matches_shallowly(tree):
        parts = ((index, part, codec.parts[0]) for index, part in enumerate(tree.value))
    elif isinstance(codec, TypedDictCodec) and type(tree) is dict:
        parts = ((key, part, codec.places.get(key, codec.rest)) for key, part in tree.items())
    elif isinstance(codec, DictCodec) and codec.matches_shallowly(tree):
        keys, values = (list(tree), tree.values()) if type(tree) is dict else map_parts(tree.value)
        places = [key if type(key) in (str, int) else index for index, key in enumerate(keys)]
        sides = zip((keys, values), codec.parts, strict=True)
        parts = ((place, part, inner) for side, inner in sides for place, part in zip(places, side, strict=True))
    elif isinstance(codec, ObjectCodec) and codec.matches(tree) and type(tree.value) is dict:
        parts = ((name, part, codec.codecs.get(name, PLAIN)) for name, part in tree.value.items())
    return parts


class _Moves:
    def __init__(self, codec: Codec) -> None:
        self.found: dict[str, type] = {}
        self._named = set(_tags_in(codec))

    def follow(self, tree: Any, codec: Codec) -> None:
        if type(tree) in SCALARS:
            return
        choices = codec.choices(tree)
        if isinstance(tree, Tagged) and tree.tag not in self._named:
            self._rename(tree, choices)
        inner = [parts for choice in choices if (parts := parts_of(tree, choice)) is not None]
        for parts in inner or [untyped_parts(tree)]:
            for _, part, part_codec in parts:
                self.follow(part, part_codec)

    def _rename(self, node: Tagged, choices: list[Codec]) -> None:
        is_message = type(node) is SavedMessage
        expected = [kind for kind in map(_class_of, choices) if kind and bool(type_of_class(kind)) == is_message]
        if is_message and node.tag not in marked_types() and not any(former_module(node.tag, k) for k in expected):
            expected = [marked.cls for marked in marked_types().values() if former_module(node.tag, marked.cls)]
            expected = [kind for kind in expected if not is_unimported(former_module(node.tag, kind))]
        named = [kind for kind in expected if former_module(node.tag, kind) and tag_of(kind) == home_of(kind)]
        named = [kind for kind in named if tag_of(kind) == node.tag] or named
        if len(named) > 1 and type(node.value) is dict:
            named = [kind for kind in named if set(field_names(kind)) == set(node.value)]
        if len(named) != 1 or tag_of(kind := named[0]) == node.tag:
            return
        if self.found.get(node.tag) is kind or field_names(class_at(node.tag) or kind) == field_names(kind):
            self.found[node.tag], node.tag = kind, tag_of(kind)


def untyped_parts(tree: Any) -> Iterable[tuple[str | int, Any, Codec]]:
    """Return the parts of a message, or of a container without an annotation, which may hold messages."""
    if type(tree) is SavedMessage and tree.tag in marked_types():
        codecs = find_type(tree.tag).codecs
        return ((name, part, codecs.get(name, PLAIN)) for name, part in tree.value.items())
    parts = tree if type(tree) is list else tree.values() if type(tree) is dict else ()
    return (("", part, PLAIN) for part in parts)


def _class_of(codec: Codec) -> type | None:
    """Return the class of a codec whose nodes are tagged with the module of that class."""
    if isinstance(codec, PlainCodec):
        return codec.kinds[0] if type_of_class(codec.kinds[0]) else None
    is_named = isinstance(codec, ObjectCodec | ValueCodec) and codec.tag == home_of(codec.kind)
    return codec.kind if is_named else None  # type: ignore[attr-defined]


def _tags_in(codec: Codec) -> Iterator[str]:
    seen, waiting = set(), [codec]
    while waiting:
        for part in all_parts(waiting.pop()):
            if (kind := _class_of(part)) is not None and kind not in seen:
                seen.add(kind)
                waiting += part.codecs.values() if isinstance(part, ObjectCodec) else ()
                yield tag_of(kind)
