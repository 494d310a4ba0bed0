"""Builds the values of an actor's fields from their saved trees (`services.keyed.fields.saved_values`). This is pure.

The fields of nested dataclasses and pydantic models follow the same rules as the actor's own fields
(`clusterkit.services.keyed.fields.restoring`). They are built like all objects, by
`clusterkit.core.values.codecs.loader`.
"""

from collections.abc import Callable, Collection, Mapping
from enum import Enum
from functools import cached_property, partial
from typing import Any

from clusterkit.core.values.checksums import field_hints, is_moved, shape_of, text_of_hint
from clusterkit.core.values.codecs.base import PLAIN, SCALARS, Codec, SavedMessage, Tagged, convert_at
from clusterkit.core.values.codecs.loader import Build, load_object
from clusterkit.core.values.codecs.objects import ModelCodec, ObjectCodec, registered_as
from clusterkit.core.values.codecs.singles import PlainCodec
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.loaded_classes import class_at
from clusterkit.core.values.message_types import find_type
from clusterkit.core.values.records import record_of
from clusterkit.core.values.stored import check_fit, follow_moves, tag_of
from clusterkit.core.values.tuple_order import TupleOrder
from clusterkit.services.keyed.fields.saved_values import plain
from clusterkit.services.keyed.fields.unknown_fields import UnknownFields


class FieldLoader:
    """Loads the fields of one saved state, and passes any fields that the classes lack to ``unknown``.

    With ``checks_all``, the fields of objects are checked against their annotations even if these have not changed.
    ``former_modules`` returns the modules in which the classes may have been when the state was saved.
    """

    def __init__(
        self, unknown: UnknownFields, former_modules: Callable[[], Collection[str]] = tuple, *, checks_all: bool = False
    ) -> None:
        self.replaced = 0
        """How often a saved class was found elsewhere, but has other fields or still exists under its old name too."""
        self.former_modules = former_modules
        self._shapes: dict[tuple[str, type], Mapping[str, int] | None] = {}
        self.invalid_defaults: dict[str, str] = {}
        """By model name: why the model would refuse its own defaults."""
        self.unknown = unknown
        self._checks_all = checks_all

    def load_field(self, tree: Any, codec: Codec, order: TupleOrder, *, is_strict: bool) -> Any:
        """Like `load`, but classes may have moved and named tuples may be reordered. The tree is updated."""
        try:
            order.reorder(tree, codec)
            return self.load(tree, codec, is_strict=is_strict)
        except Mismatch:
            if not (moves := follow_moves(tree, codec)):
                raise
        for tag, kind in moves.items():
            is_changed = False
            if (saved := self.unknown.shapes.get(tag)) is not None and not issubclass(kind, Enum):
                self.unknown.shapes = {**self.unknown.shapes, tag_of(kind): saved}
                self._shapes.clear()
                is_changed = self._saved_shape(tag, kind) != shape_of(kind)
            self.replaced += is_changed or class_at(tag) not in (None, kind)
        order.reorder(tree, codec)
        return self.load(tree, codec, is_strict=is_strict)

    def _saved_shape(self, tag: str, cls: type) -> Mapping[str, int] | None:
        """Return the saved checksums of a class's fields, or None if none were saved.

        A field whose types have only moved to another module gets its present checksum.
        """
        if (tag, cls) not in self._shapes:
            saved, shape = self.unknown.shapes.get(tag), shape_of(cls)
            for name in [name for name in saved if saved[name] != shape.get(name, saved[name])] if saved else ():
                hint = field_hints(cls)[name]
                if saved and is_moved(hint, text_of_hint(hint), saved[name], self.former_modules()):
                    saved = {**saved, name: shape[name]}
            self._shapes[tag, cls] = saved
        return self._shapes[tag, cls]

    def load(self, tree: Any, codec: Codec, *, is_strict: bool) -> Any:
        """Build a value. If ``is_strict``, it must have the type of its annotation. Raises `Mismatch`."""
        value = tree if type(tree) in SCALARS else self._prepare(tree)
        if is_strict and not codec.matches(value):
            check_fit(tree, codec, allows_unknown=True)
        return codec.unpack(value)

    def _prepare(self, tree: Any) -> Any:
        """Return a tree with its messages built, as a codec expects it. The codec calls back for other objects."""
        kind = type(tree)
        if kind is list:
            if SCALARS.issuperset(map(type, tree)):
                return list(tree)
            return [convert_at(index, self._prepare, part) for index, part in enumerate(tree)]
        if kind is dict:
            return {key: convert_at(key, self._prepare, part) for key, part in tree.items()}
        if kind is SavedMessage:
            return self._message(tree)
        if kind is not Tagged:
            return tree
        if type(tree.value) is dict and not registered_as(tree.tag):
            return Tagged(tree.tag, tree.value, tree.unset, build=self._object)
        return Tagged(tree.tag, self._prepare(tree.value), tree.unset)

    def _message(self, node: Tagged) -> Any:
        kind = find_type(node.tag)
        return self._build(node, kind.cls, kind.codecs, kind.build, checks_types=False)

    def _object(self, codec: ObjectCodec[Any], node: Tagged) -> Any:
        build = partial(self._model, codec, node) if isinstance(codec, ModelCodec) else codec.record.build
        return self._build(node, codec.kind, codec.codecs, build, checks_types=True)

    def _build(self, node: Tagged, cls: type, codecs: Mapping[str, Codec], build: Build, *, checks_types: bool) -> Any:
        shape, saved = shape_of(cls), self._saved_shape(node.tag, cls)

        # Load the saved fields. Those that the class no longer has stay trees, in `extras`.
        values, extras = {}, {}
        is_unchanged = saved in (None, shape) and not self._checks_all
        for name, tree in node.value.items():
            if is_unchanged and type(tree) in SCALARS and type(codecs.get(name)) is PlainCodec and name in shape:
                values[name] = tree
                continue
            if name not in shape and not _is_model_extra(cls, name, saved):
                if not isinstance(getattr(cls, name, None), cached_property):  # a stored one is dropped
                    extras[name] = tree
                continue
            is_changed = saved is not None and saved.get(name) != shape.get(name)
            is_strict = checks_types and (is_changed or (self._checks_all and tree is not None))
            try:
                values[name] = self.load(tree, codecs.get(name, PLAIN), is_strict=is_strict)
            except Mismatch as error:
                error.put_under(f".{name}")
                raise

        # The plain values from `migrate` are input, which validators convert. A message's own `build` uses the loader.
        if self._checks_all or type(node) is SavedMessage:
            made = build(dict(values))
        else:
            made = load_object(record_of(cls), build, values, node.value, codecs)
        if not shape.keys() <= values.keys():
            self.unknown.is_exact = False

        if extras and self._checks_all:  # they went through plain values, and may have lost their types
            self.unknown.shapes = {**self.unknown.shapes, node.tag: shape}
            self._shapes.clear()
        if extras:
            self.unknown.keep(made, extras, {name: getattr(made, name, None) for name in values})
        return made

    def _model(self, codec: ModelCodec, node: Tagged, values: dict[str, Any]) -> Any:
        """Build a validated model. Pydantic does not validate defaults, so a saved model may hold an invalid one."""
        fields = codec.kind.__pydantic_fields__
        if not fields.keys() <= values.keys() and codec.kind.model_config.get("extra") in (None, "ignore"):
            values = plain(node.value) | values  # its own validator may convert a former field
        try:
            return codec.record.validate(values, node.unset)
        except Mismatch as error:
            model = codec.record.build_with_defaults(values, node.unset, error)
            self.invalid_defaults[node.tag] = error.reason
            return model


def _is_model_extra(cls: type, name: str, saved: Mapping[str, int] | None) -> bool:
    """Return whether ``name`` is an extra field that the model ``cls`` allows, and was not declared when saved."""
    return getattr(cls, "model_config", {}).get("extra") == "allow" and name not in (saved or ())
