"""Describes the JSON that can become a value of a type, so that a member without that type can refuse other JSON.

A *shape* never refuses what `clusterkit.jobs.declaring.json_values.from_json` accepts. It may accept more, since
validators and constraints are the program's code. It is None for anything, or one of these lists:

==========================================  ================================================================
``["is", names]``                           a value of one of these types of Python
``["one of", values]``                      one of these values
``["as", name]``                            whatever converts to that class of the standard library
``["numeric"]``                             whatever `float` accepts
``["any of", shapes]``                      a value with one of these shapes
``["list", shape]``, ``["map", shape]``     a list or an object, with the shape of its values
``["tuple", shapes]``                       a list with one value for each shape
``["object", shapes, required, is_closed]``  an object with these shapes by key. If closed, it has no others
==========================================  ================================================================

Any other list counts as anything, so later releases may add some.
"""

from dataclasses import MISSING, fields
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from typing import Annotated, Any
from uuid import UUID  # noqa: TID251 - only the class

from clusterkit.jobs.declaring.json_values import from_json, resolved
from clusterkit.values.annotations import codec_of
from clusterkit.values.codecs.base import PLAIN, Codec, convert_at
from clusterkit.values.codecs.containers import (
    DictCodec,
    ListCodec,
    NamedTupleCodec,
    SetCodec,
    TupleCodec,
    TypedDictCodec,
    UnionCodec,
)
from clusterkit.values.codecs.objects import DataclassCodec, ModelCodec, is_model, registered_codec
from clusterkit.values.codecs.singles import EnumCodec, PlainCodec, ValueCodec
from clusterkit.values.field_checks import Mismatch, shown
from clusterkit.values.model_input import parts_of_hint

Shape = list[Any] | None

_STANDARD: dict[str, type] = {kind.__name__: kind for kind in (UUID, Decimal, date, datetime, time, timedelta)}
_SCALARS = (type(None), bool, int, float, str)
_DEPTH = 5  # below that, anything is accepted


def shape_of(codec: Codec, depth: int = _DEPTH, *, is_lax: bool = False) -> Shape:
    """Return the shape of a codec's type. With ``is_lax`` it is in a pydantic model, which converts more."""
    codec = resolved(codec)
    if not depth or (is_lax and isinstance(codec, TypedDictCodec | DataclassCodec | NamedTupleCodec)):
        return None  # in a model, their fields may have validators

    def inner(part: Codec) -> Shape:
        return shape_of(part, depth - 1, is_lax=is_lax)

    shape: Shape = None
    if isinstance(codec, UnionCodec):
        shape = ["any of", [*map(inner, codec.parts)]]
    elif isinstance(codec, ModelCodec):
        shape = _shape_of_model(codec, depth)
    elif isinstance(codec, TypedDictCodec):
        required = sorted(getattr(codec.kind, "__required_keys__", ()))
        shape = ["object", {name: inner(part) for name, part in codec.places.items()}, required, False]
    elif isinstance(codec, DataclassCodec):
        required = [f.name for f in fields(codec.kind) if f.init and f.default is f.default_factory is MISSING]
        shape = ["object", {name: inner(codec.codecs.get(name, PLAIN)) for name in codec.field_names}, required, True]
    elif isinstance(codec, NamedTupleCodec) and codec.kind._field_defaults:
        shape = ["list", None]
    elif isinstance(codec, TupleCodec) and not codec.matches_shallowly([None] * (len(codec.parts) + 1)):
        shape = ["tuple", [*map(inner, codec.parts)]]
    elif isinstance(codec, ListCodec | SetCodec | DictCodec):
        shape = ["map" if isinstance(codec, DictCodec) else "list", inner(codec.parts[-1])]
    elif isinstance(codec, PlainCodec):
        shape = _shape_of_plain(codec, is_lax=is_lax)
    elif isinstance(codec, ValueCodec | EnumCodec) and not registered_codec(codec.kind):
        shape = _shape_of_class(codec.kind, is_lax=is_lax)
    return shape


def _shape_of_plain(codec: PlainCodec, *, is_lax: bool) -> Shape:
    kind = codec.kinds[0]
    if is_lax and kind not in (str, type(None)):
        return ["numeric"] if kind in (int, float) else None
    if codec.literals and kind in _SCALARS:
        return ["one of", [*codec.literals]]
    return ["is", [one.__name__ for one in codec.kinds]]


def _shape_of_class(kind: type, *, is_lax: bool) -> Shape:
    if issubclass(kind, Enum):
        values = [member.value for member in kind]
        has_hook = issubclass(kind, Flag) or any("_missing_" in vars(base) for base in kind.__mro__ if base is not Enum)
        if has_hook or not all(type(value) in ((str,) if is_lax else _SCALARS) for value in values):
            return None
        return ["one of", [*dict.fromkeys(values if is_lax else [*values, *kind.__members__])]]
    if _STANDARD.get(kind.__name__) is kind and (not is_lax or kind in (UUID, Decimal)):
        return ["as", kind.__name__]
    return None if is_lax else ["is", ["str", "int", "float", kind.__name__]]


def _shape_of_model(codec: ModelCodec, depth: int) -> Shape:
    """Describe the fields of a model, except those whose input its own code sees first."""
    model, decorators = codec.kind, codec.kind.__pydantic_decorators__
    is_prepared = any(validator.info.mode != "after" for validator in decorators.model_validators.values())
    is_custom = model.__pydantic_custom_init__ or any(map(_has_own_schema, model.__mro__))
    if is_prepared or is_custom or decorators.root_validators or decorators.validators:
        return None
    validators = [one.info for one in decorators.field_validators.values() if one.info.mode != "after"]
    prepared = {name for validator in validators for name in validator.fields}
    shapes, required = {}, []
    for name, part in codec.codecs.items():
        field = model.model_fields[name]
        if field.validation_alias not in (None, name):
            continue
        hint = Annotated[field.annotation, None, *field.metadata]  # type: ignore[name-defined]
        is_converted = model.model_config.get("coerce_numbers_to_str") or any(map(_converts, parts_of_hint(hint)))
        shapes[name] = None if is_converted or prepared & {name, "*"} else shape_of(part, depth - 1, is_lax=True)
        required += [name] if field.is_required() else []
    if model.__pydantic_root_model__:
        return shapes.get("root")
    is_closed = model.model_config.get("extra") == "forbid" and len(shapes) == len(codec.codecs)
    return ["object", shapes, required, is_closed]


def _has_own_schema(base: type) -> bool:
    return "__get_pydantic_core_schema__" in vars(base) and base.__module__ != "pydantic.main"


def _converts(part: Any) -> bool:
    """Return whether a part of a field's annotation may change what pydantic accepts. A constraint only narrows it."""
    if isinstance(part, type) and is_model(part):
        return False
    return any(hasattr(part, name) for name in ("__get_pydantic_core_schema__", "coerce_numbers_to_str", "metadata"))


def check_shape(value: Any, shape: Shape) -> None:
    """Raise `Mismatch` unless some JSON has a shape."""
    expected = ""
    match shape:
        case ["is", names] if type(value).__name__ not in names:
            expected = "null" if names[0] == "NoneType" else names[0]
        case ["one of", values] if value not in values:
            expected = f"one of {', '.join(map(repr, values)):.200}"
        case ["as", name] if name in _STANDARD:
            from_json(value, codec_of(_STANDARD[name]))
        case ["numeric"] if not _is_numeric(value):
            expected = "a number"
        case ["any of", shapes]:
            _check_any(value, shapes)
        case ["list" | "tuple", _] if type(value) is not list:
            expected = "a list"
        case ["map" | "object", *_] if type(value) is not dict:
            expected = "an object"
        case ["tuple", shapes] if len(value) != len(shapes):
            expected = f"a list of {len(shapes)} values"
        case ["list" | "map" | "tuple" | "object", *_]:
            _check_parts(value, shape)
    if expected:
        raise Mismatch(f"expected {expected}, got {value!r:.60}")


def _is_numeric(value: Any) -> bool:
    try:
        float(value)
    except (TypeError, ValueError):
        return False
    return True


def _check_any(value: Any, shapes: list[Shape]) -> None:
    failures = []
    for shape in shapes:
        try:
            return check_shape(value, shape)
        except Mismatch as error:
            failures.append(error)
    raise max(failures, key=lambda error: len(error.path))


def _check_parts(value: Any, shape: list[Any]) -> None:
    kind, inner = shape[:2]
    if kind == "object":
        if missing := [name for name in shape[2] if name not in value]:
            raise Mismatch(f"the field {shown(missing[0])} is missing")
        if shape[3] and (unknown := [name for name in value if name not in inner]):
            raise Mismatch(f"there is no field {shown(unknown[0])}")
    for place, part in value.items() if type(value) is dict else enumerate(value):
        own = inner.get(place) if kind == "object" else inner[place] if kind == "tuple" else inner
        convert_at(place, lambda item, own=own: check_shape(item, own), part)  # type: ignore[misc]
