"""Builds the values of an actor's fields from their saved trees (`clusterkit.keyed.saved_values`). This is pure.

The fields of nested dataclasses and pydantic models follow the same rules as the actor's own fields
(`clusterkit.keyed.schema`). Validators and ``__post_init__`` run again and may refuse an object. But as long as its
class has the fields that it was saved with, they cannot change a saved value.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from functools import cached_property, partial
from typing import Any

from clusterkit.keyed.saved_values import FieldPacker, SavedMessage, is_same, plain, shape_of
from clusterkit.keyed.unknown_fields import UnknownFields
from clusterkit.wire.codec import PLAIN, SCALARS, Codec, Tagged, convert_at
from clusterkit.wire.codec_objects import ModelCodec, ObjectCodec, is_registered
from clusterkit.wire.field_checks import Mismatch
from clusterkit.wire.message_types import find_type

Build = Callable[[dict[str, Any]], Any]


class FieldLoader:
    """Loads the fields of one saved state, and passes any fields that the classes lack to ``unknown``.

    With ``checks_all``, the fields of objects are checked against their annotations even if these have not changed.
    """

    def __init__(self, unknown: UnknownFields, *, checks_all: bool = False) -> None:
        self.invalid_defaults: dict[str, str] = {}
        """By model name: why the model would refuse its own defaults."""
        self._unknown = unknown
        self._checks_all = checks_all

    def load(self, tree: Any, codec: Codec, *, is_strict: bool) -> Any:
        """Build a value. If ``is_strict``, it must have the type of its annotation. Raises `Mismatch`."""
        value = self._prepare(tree)
        if is_strict and not codec.matches(value):
            raise Mismatch("the saved value does not have the type of the annotation")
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
        if type(tree.value) is dict and not is_registered(tree.tag):
            return Tagged(tree.tag, tree.value, tree.unset, build=self._object)
        return Tagged(tree.tag, self._prepare(tree.value))

    def _message(self, node: Tagged) -> Any:
        kind = find_type(node.tag)
        return self._build(node, kind.cls, kind.codecs, kind.build, checks_types=False)

    def _object(self, codec: ObjectCodec, node: Tagged) -> Any:
        build = partial(self._model, codec, node) if isinstance(codec, ModelCodec) else codec.build
        return self._build(node, codec.kind, codec.codecs, build, checks_types=True)

    def _build(self, node: Tagged, cls: type, codecs: Mapping[str, Codec], build: Build, *, checks_types: bool) -> Any:
        shape, saved = shape_of(cls), self._unknown.shapes.get(node.tag)
        values, extras = {}, {}
        for name, tree in node.value.items():
            if name not in shape and not _is_model_extra(cls, name, saved):
                if not isinstance(getattr(cls, name, None), cached_property):  # earlier releases saved these
                    extras[name] = tree
                continue
            is_changed = saved is not None and saved.get(name) != shape.get(name)
            is_strict = checks_types and (is_changed or (self._checks_all and tree is not None))
            try:
                values[name] = self.load(tree, codecs.get(name, PLAIN), is_strict=is_strict)
            except Mismatch as error:
                error.put_under(f".{name}")
                raise
        made = build(
            {name: copy(value) if type(value) in (list, dict, set) else value for name, value in values.items()}
        )
        if not shape.keys() <= values.keys():
            self._unknown.is_exact = False
        elif saved is not None and shape.items() <= saved.items() and not self._checks_all:
            _undo_changes(made, {name: values[name] for name in shape}, codecs)
        if extras and self._checks_all:  # they went through plain values, and may have lost their types
            self._unknown.shapes = {**self._unknown.shapes, node.tag: shape}
        if extras:
            self._unknown.keep(made, extras, {name: getattr(made, name, None) for name in values})
        return made

    def _model(self, codec: ModelCodec, node: Tagged, values: dict[str, Any]) -> Any:
        """Validate a model. Pydantic does not validate defaults, so a model may hold one that it would refuse."""
        fields = codec.kind.model_fields
        if not fields.keys() <= values.keys() and codec.kind.model_config.get("extra") in (None, "ignore"):
            values = plain(node.value) | values  # its own validator may convert a former field
        try:
            return codec.build(values, node.unset)
        except Mismatch as error:
            defaults = [name for name in node.unset or () if name in values and _is_default(fields, name, values)]
            if not defaults:
                raise
            model = codec.build({name: value for name, value in values.items() if name not in defaults}, node.unset)
            self.invalid_defaults[node.tag] = error.reason
            return model


def _is_model_extra(cls: type, name: str, saved: Mapping[str, int] | None) -> bool:
    """Return whether a value is one of the extras that a model allows, and was not a field when it was saved."""
    return getattr(cls, "model_config", {}).get("extra") == "allow" and name not in (saved or ())


def _is_default(fields: Mapping[str, Any], name: str, values: dict[str, Any]) -> bool:
    is_default = False
    with suppress(Exception):  # the field may be gone, and a factory or `==` is the user's code
        is_default = bool(values[name] == fields[name].get_default(call_default_factory=True, validated_data=values))
    return is_default


def _undo_changes(made: Any, values: Mapping[str, Any], codecs: Mapping[str, Codec]) -> None:
    """Restore the saved values that a validator has changed. A conversion, such as list to tuple, is kept."""
    for name, saved in values.items():
        with suppress(Exception):  # `==` of numpy arrays, for example
            now, pack = getattr(made, name), codecs.get(name, PLAIN).pack
            if now is saved or type(now) is not type(saved) or now == saved:
                continue
            if not is_same(FieldPacker().pack(pack(now)), FieldPacker().pack(pack(saved))):
                object.__setattr__(made, name, saved)
