"""Reads payloads that another version of the program has packed, whose classes may be in other modules.

A *tree* is a parsed payload in which none of the user's objects is built: plain values, and `Tagged` and `SavedMessage`
nodes. A node is tagged with the module and the name of its class. It belongs to a class that has moved if

- the annotation expects exactly one class of that name at its place, and names no class with that tag anywhere, and
- the old module, if it is loaded, does not still have a class of that name with other fields.

A `message` class needs no annotation, so it may also be the only marked class of that name, unless the old module
still exists and has not been imported. Nothing is imported here.

These rules are for stored payloads. A live message may come from another program, which has its own class of that name.
So a move is followed there only if an annotation expects the class, and the sender's class is not loaded here.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgpack

from clusterkit.core.values.codecs.base import ORDER_MARK, SCALARS, Codec, SavedMessage, Tagged, all_parts
from clusterkit.core.values.codecs.containers import SetCodec, TypedDictCodec
from clusterkit.core.values.codecs.objects import MessageCodec, ObjectCodec
from clusterkit.core.values.codecs.singles import from_marks, is_array, marked_array, with_marks
from clusterkit.core.values.codecs.zones import timestamp_of
from clusterkit.core.values.field_checks import Mismatch, first_fit, shown
from clusterkit.core.values.hints import required_keys
from clusterkit.core.values.loaded_classes import class_at, former_module, home_of, is_unimported
from clusterkit.core.values.message_types import marked_types, type_of, type_of_class, untyped_parts
from clusterkit.core.values.payload_checks import MAX_DEPTH, MAX_WIDTH
from clusterkit.core.values.segments import MESSAGE_EXT, TYPED_EXT
from clusterkit.core.values.tuple_order import TupleOrder


def parse_tree(packed: bytes, width: int = -1, depth_left: int = MAX_DEPTH) -> Any:
    """Return the tree of a payload whose containers have at most ``width`` elements. Raises `ValueError`."""

    def node(code: int, data: bytes) -> Any:
        if not depth_left or code not in (MESSAGE_EXT, TYPED_EXT):  # each level takes much of the C stack
            raise ValueError("an extension is unknown or nested too deeply")
        parsed = (SavedMessage if code == MESSAGE_EXT else Tagged)(*parse_tree(data, width, depth_left - 1))
        try:
            return from_marks(parsed) if parsed.unset else parsed
        except Mismatch as error:
            raise ValueError(error.reason) from error

    return msgpack.unpackb(packed, timestamp=3, ext_hook=node, max_array_len=width, max_map_len=width)


def pack_tree(tree: Any) -> bytes:
    """Reverse `parse_tree`. Datetimes keep their zones only if the tree has passed `with_marks`."""
    packed: bytes = msgpack.packb(tree, datetime=True, default=_extension, buf_size=256)
    return packed


def _extension(node: Any) -> msgpack.ExtType | msgpack.Timestamp:
    if isinstance(node, datetime):  # of a subclass
        return timestamp_of(node)
    node = marked_array(node) if is_array(node) else node
    content = [node.tag, node.value] if node.unset is None else [node.tag, node.value, node.unset]
    return msgpack.ExtType(MESSAGE_EXT if type(node) is SavedMessage else TYPED_EXT, pack_tree(content))


def has_typed_parts(packed: bytes) -> bool:
    """Return whether a reader without an annotation gets some part of a valid payload without its type."""
    found: list[tuple[int, bytes]] = []
    msgpack.unpackb(packed, ext_hook=lambda code, data: found.append((code, data)))
    nodes = (msgpack.unpackb(data) for code, data in found if code == TYPED_EXT)
    return any(tag != "array" or not marks for tag, _, *marks in nodes)  # an array with a mark needs no annotation


def as_node(value: Any) -> Tagged | None:
    """Return a tree node unchanged, or the node for an object of a `message` class. Otherwise return None."""
    if isinstance(value, Tagged):
        return value
    if (kind := type_of(value)) is None:
        return None
    return SavedMessage(kind.name, kind.tagged(kind.read(value)), source=value)


def with_moves(packed: bytes, codec: Codec, *, is_stored: bool) -> bytes | None:
    """Return ``packed`` with the tags of moved classes replaced by their current tags, and named tuples reordered.

    Return None if there is nothing to change, or if the payload is damaged.
    """
    with suppress(ValueError, TypeError, AttributeError, OverflowError, RecursionError, Mismatch):
        tree = parse_tree(packed, MAX_WIDTH)
        if follow_moves(tree, codec, is_stored=is_stored):
            return pack_tree(with_marks(tree))
    return None


def in_present_order(packed: bytes, codec: Codec, orders: Mapping[str, list[str]]) -> bytes:
    """Reorder the plain lists of named tuples that were packed with these ``orders``. Raises `MovedFieldsError`."""
    tree = parse_tree(packed)
    TupleOrder(orders).reorder(tree, codec)
    return pack_tree(with_marks(tree))


def follow_moves(tree: Any, codec: Codec, *, is_stored: bool = True) -> dict[str, type]:
    """Update the tags of moved classes in ``tree``, in place. Return a map from each old tag to its class."""
    moves = _Moves(codec, is_stored)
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


class _Moves:
    def __init__(self, codec: Codec, is_stored: bool) -> None:
        self._is_stored = is_stored
        self.found: dict[str, type] = {}
        self._named = set(_tags_in(codec))

    def follow(self, tree: Any, codec: Codec) -> None:
        if type(tree) in SCALARS:
            return
        choices = codec.choices(tree)
        if isinstance(tree, Tagged) and tree.tag not in self._named:
            self._rename(tree, choices)
        for choice in choices:
            if isinstance(choice, ObjectCodec) and choice.matches(tree) and (marks := choice.other_orders(tree.unset)):
                self._reorder(tree, choice, marks)
        inner = [parts for choice in choices if (parts := choice.children(tree)) is not None]
        for parts in inner or [untyped_parts(tree, all_fields=not self._is_stored)]:
            for _, part, part_codec in parts:
                self.follow(part, part_codec)

    def _reorder(self, node: Tagged, codec: ObjectCodec[Any], marks: list[str]) -> None:
        """Give the named tuples in an object's fields their present order. Raises `MovedFieldsError`."""
        # The unchanged marks count too, or their tuples would take the order of a changed namesake.
        orders = [mark[1:].split(":") for mark in map(str, node.unset or ()) if mark[:1] == ORDER_MARK]
        for name, part, inner in codec.children(node) or ():
            TupleOrder({home: names.split(",") for at, home, names in orders if at == name}).reorder(part, inner)
        node.unset = [mark for mark in node.unset or () if mark not in marks]
        self.found[node.tag] = codec.kind

    def _rename(self, node: Tagged, choices: list[Codec]) -> None:
        is_message = type(node) is SavedMessage
        classes = [choice.tagged_class for choice in choices]
        expected = [kind for kind in classes if kind and bool(type_of_class(kind)) == is_message]
        if not self._is_stored:
            expected = [kind for kind in expected if class_at(node.tag) in (None, kind)]
        elif is_message and node.tag not in marked_types() and not any(former_module(node.tag, k) for k in expected):
            expected = [marked.cls for marked in marked_types().values() if former_module(node.tag, marked.cls)]
            expected = [kind for kind in expected if not is_unimported(former_module(node.tag, kind))]
        named = [kind for kind in expected if former_module(node.tag, kind) and tag_of(kind) == home_of(kind)]
        named = [kind for kind in named if tag_of(kind) == node.tag] or named
        if len(named) > 1 and type(node.value) is dict:
            named = [kind for kind in named if set(field_names(kind)) == set(node.value)]
        if len(named) != 1 or tag_of(kind := named[0]) == node.tag:
            return
        if self.found.get(node.tag) is kind or field_names(class_at(node.tag) or kind) == field_names(kind):
            self.found[node.tag] = kind
            node.tag = tag_of(kind)


def _tags_in(codec: Codec) -> Iterator[str]:
    seen, waiting = set(), [codec]
    while waiting:
        for part in all_parts(waiting.pop()):
            if (kind := part.tagged_class) is not None and kind not in seen:
                seen.add(kind)
                waiting += part.codecs.values() if isinstance(part, ObjectCodec) else ()
                yield tag_of(kind)


# -- changed annotations


def check_fit(tree: Any, codec: Codec, *, allows_unknown: bool) -> None:
    """Raise `Mismatch` unless a tree has the type of an annotation, with all required keys of its typed dicts."""
    first_fit(codec.choices(tree), lambda choice: _check_choice(tree, choice, allows_unknown=allows_unknown))


def _check_choice(tree: Any, codec: Codec, *, allows_unknown: bool) -> None:
    if (parts := codec.children(tree)) is None or not _has_outline(tree, codec):
        is_message = isinstance(codec, MessageCodec) and type(tree) is SavedMessage and tree.tag == codec.tag
        if not (is_message or codec.matches(tree)):
            raise Mismatch("the saved value does not have the type of the annotation")
        return
    is_object = isinstance(codec, ObjectCodec)
    for place, part, inner in parts:
        try:
            if part is not None or not is_object:  # None is a common default, whatever the annotation says
                check_fit(part, inner, allows_unknown=allows_unknown)
        except Mismatch as error:
            error.put_under(f".{place}" if is_object else f"[{shown(place) if type(place) is str else place}]")
            raise
    if isinstance(codec, TypedDictCodec):
        for problem in key_problems(tree, codec, allows_unknown=allows_unknown):
            raise Mismatch(problem)


def _has_outline(tree: Any, codec: Codec) -> bool:
    if isinstance(codec, SetCodec):
        return codec.matches(Tagged(tree.tag, []))
    return isinstance(codec, TypedDictCodec) or codec.matches_shallowly(tree)


def key_problems(tree: dict[str, Any], codec: TypedDictCodec, *, allows_unknown: bool) -> Iterator[str]:
    """Describe the missing and unknown keys of a typed dict."""
    for key in sorted(required_keys(codec.kind) - tree.keys()):
        yield f"the saved {codec.kind.__name__} lacks the key {key!r}"
    for key in () if allows_unknown else sorted(tree.keys() - codec.places.keys()):
        yield f"{codec.kind.__name__} has no key {shown(key)}"
