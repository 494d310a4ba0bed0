"""Codecs for dataclasses, for messages, for pydantic models, and for types that a program registers.

An object is sent as its fields and the name of its class. The receiver builds it only if the annotation names that
class: it never looks up a class by a name that came from outside.
"""

import json
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NamedTuple, cast

from clusterkit.core.values.codecs.base import (
    ORDER_MARK,
    PLAIN,
    REGISTERED,
    SCALARS,
    Children,
    Codec,
    JsonShape,
    SavedMessage,
    Tagged,
    all_parts,
    convert_at,
    unfit,
)
from clusterkit.core.values.codecs.containers import NamedTupleCodec
from clusterkit.core.values.codecs.loader import load_object
from clusterkit.core.values.codecs.singles import PlainCodec, ValueCodec, unless_redefined, with_marks
from clusterkit.core.values.codecs.zones import EPOCH, mark_zones
from clusterkit.core.values.field_checks import Mismatch, shown, summary
from clusterkit.core.values.loaded_classes import home_of
from clusterkit.core.values.model_input import former_names, input_names, prepares_field, prepares_input
from clusterkit.core.values.records import (
    EXCLUDED,
    KEEPING,
    MESSAGE_MARK,
    STORING,
    DataclassRecord,
    ModelRecord,
    Record,
    has_its_default,
    is_buildable,
)

FieldCodecs = Callable[[], dict[str, Codec]]
_HOLDS_DATA = "*"  # before a name that is repeated among the unset fields, to mark that the field holds data


class Unknown(NamedTuple):
    """The stored fields of one object that its class lacks, and their marks among the unset fields."""

    fields: dict[str, Any]
    marks: list[str]

    @property
    def with_data(self) -> list[str]:
        """The fields that a newer class would not restore from its defaults."""
        return [
            name
            for name, part in self.fields.items()
            if part is not None and (name not in self.marks or _HOLDS_DATA + name in self.marks)
        ]


class ObjectCodec[R: Record](Codec):  # an ABC would make each `isinstance` several times slower
    """Objects of exactly one class. A subclass may have more fields, so its objects are not converted."""

    packs = True

    def __init__(self, record: R, field_codecs: FieldCodecs) -> None:
        self.record = record
        self.kind: Any = record.kind
        self.tagged_class = record.kind
        self.tag = record.name
        self._field_codecs = field_codecs

    @cached_property
    def codecs(self) -> dict[str, Codec]:
        """The codecs of the fields. They are built on first use, because fields may name classes defined later."""
        return self._field_codecs()

    @cached_property
    def names(self) -> frozenset[str]:
        """The names of the fields."""
        return frozenset(self.record.hints())

    @cached_property
    def _converts_scalars(self) -> bool:
        return any(part.unpacks for codec in self.codecs.values() for part in all_parts(codec))

    @cached_property
    def datetime_fields(self) -> list[str]:
        """The fields whose zones travel as marks."""
        choices = ((name, choice) for name, codec in self.codecs.items() for choice in codec.choices(None))
        return [name for name, choice in choices if choice is not PLAIN and choice.matches(EPOCH)]

    @cached_property
    def orders(self) -> list[str]:
        """The marks that record the order of the named tuples in the fields."""
        return [
            f"{ORDER_MARK}{name}:{home_of(part.kind)}:{','.join(part.kind._fields)}"
            for name, codec in self.codecs.items()
            for part in all_parts(codec)
            if type(part) is NamedTupleCodec
        ]

    def other_orders(self, marks: Iterable[Any] | None) -> list[str]:
        """Return the marks of an object that give a named tuple other fields than it has here."""
        return [
            mark
            for mark in map(str, marks or ())
            if mark[:1] == ORDER_MARK and mark not in self.orders and _field_of(mark) in self.names
        ]

    def pack(self, value: Any) -> Any:
        """Turn an object into its tagged fields."""
        if type(value) is not self.kind:
            return value if isinstance(value, self.kind) else unless_redefined(value, self.kind)
        fields, unset, kept = self.record.read(value), self.unset_of(value), KEEPING.get()
        if self.record.exclusions and (excluded := self.record.excluded(fields)):
            unset = [*(unset or ()), *(EXCLUDED + name for name in excluded)]
        node = Tagged(self.tag, self._each(fields, "pack"), unset, source=value)
        if kept is not None and (unknown := kept.extras_of(value)):
            node.value |= with_marks(unknown.fields)
            node.unset = [*(unset or ()), *unknown.marks] if unknown.marks else unset
            return mark_zones(node, [*self.datetime_fields, *unknown.fields])
        return mark_zones(node, self.datetime_fields) if self.datetime_fields else node

    def unset_of(self, value: Any) -> list[str] | None:
        """Return the fields that were not set. For a store, add the marks of those with data, and the `orders`."""
        unset = self.record.unset(value)
        if unset and KEEPING.get() is not None:
            unset += [_HOLDS_DATA + name for name in unset if not has_its_default(value, name)]
        return [*(unset or ()), *self.orders] if self.orders and STORING.get() else unset

    def unpack(self, value: Any) -> Any:
        """Build the object."""
        if not self.matches(value) or type(value.value) is not dict:
            return super().unpack(value)
        has_unknown = not value.value.keys() <= self.names
        if has_unknown and (names := former_names(self.kind, value.value)):
            value.value = {names.get(name, name): part for name, part in value.value.items()}
            fields = {str(mark): _field_of(str(mark)) for mark in value.unset or ()}
            value.unset = [mark.replace(name, names.get(name, name), 1) for mark, name in fields.items()]
        if self.orders and (others := self.other_orders(value.unset)):  # `decode` reorders them, and tries again
            raise Mismatch(
                f"a named tuple in {self.tag} was stored with other fields, {others[0][1:]!r:.300}: restore them,"
                " and do not reorder fields in a release that also adds, removes or renames one"
            )
        if value.build is not None:
            return value.build(self, value)
        if has_unknown and not value.value.keys() <= self.names:
            return self._unpack_newer(value)
        values = self._each(value.value, "unpack")
        return self._load(values, value) if self.record.has_hooks else self.record.build(values, value.unset)

    def _load(self, values: dict[str, Any], received: Tagged) -> Any:
        build = partial(self.record.build, unset=received.unset)
        return load_object(self.record, build, values, received.value, self.codecs)

    def _keep(self, made: Any, values: dict[str, Any], received: Tagged, names: list[str]) -> None:
        """Keep the unknown fields ``names`` of an object that a store will write back."""
        marks = [mark for mark in received.unset or () if _field_of(str(mark)) in names]
        loaded = {name: part for name, part in self.record.peek(made).items() if name in values}
        KEEPING.get().keep(made, Unknown({name: received.value[name] for name in names}, marks), loaded)

    def matches(self, value: Any) -> bool:
        """Return whether the value is tagged with the name of the class."""
        return type(value) is Tagged and value.tag == self.tag

    def children(self, tree: Any) -> Children | None:
        """Return the fields of an object."""
        if not self.matches(tree) or type(tree.value) is not dict:
            return None
        return ((name, part, self.codecs.get(name, PLAIN)) for name, part in tree.value.items())

    def from_plain(self, value: Any) -> Any:
        """Turn a map of fields into the node of an object."""
        if type(value) is not dict:
            return super().from_plain(value)
        return Tagged(self.tag, _fields_from_plain(value, self.codecs))

    def _each(self, values: dict[str, Any], way: str) -> dict[str, Any]:
        made, codecs = {}, self.codecs
        keeps_scalars = way == "pack" or not self._converts_scalars
        if keeps_scalars and SCALARS.issuperset(map(type, values.values())):
            return dict(values)
        for name, value in values.items():
            if keeps_scalars and type(value) in SCALARS:
                made[name] = value
                continue
            try:
                made[name] = getattr(codecs.get(name, PLAIN), way)(value)
            except Mismatch as error:
                error.put_under(f".{name}")
                raise
        return made

    @abstractmethod
    def _unpack_newer(self, received: Tagged) -> Any:
        """Build or refuse an object that has arrived with fields that the class lacks."""


def _field_of(mark: str) -> str:
    """Return the field that an entry among the unset fields is about. Zones are marked again at each write."""
    return mark.lstrip(_HOLDS_DATA + EXCLUDED + ORDER_MARK).partition(":")[0]


def _fields_from_plain(values: dict[str, Any], codecs: dict[str, Codec]) -> dict[str, Any]:
    return {name: codecs.get(name, PLAIN).from_plain(part) for name, part in values.items()}


class DataclassCodec(ObjectCodec[DataclassRecord]):
    """Dataclasses that are not marked with `message`."""

    def from_json(self, value: Any) -> Any:
        """Build the object from a map of its fields."""
        if type(value) is not dict:
            raise unfit(value)
        if unknown := [name for name in value if name not in self.record.names]:
            raise Mismatch(f"{self.tag} has no field {shown(unknown[0])}")
        fields = {name: convert_at(name, self.codecs.get(name, PLAIN).from_json, part) for name, part in value.items()}
        return self.record.build(fields)

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:
        if is_lax:
            return None  # in a model, its fields may have validators
        shapes = {name: self.codecs.get(name, PLAIN).json_shape(depth) for name in self.record.names}
        return ["object", shapes, self.record.required, True]

    def _unpack_newer(self, received: Tagged) -> Any:
        if KEEPING.get() is None:
            self.record.sift(dict(received.value))
        values = self._each({name: part for name, part in received.value.items() if name in self.names}, "unpack")
        made = self._load(values, received)
        if KEEPING.get() is not None:
            self._keep(made, values, received, [name for name in received.value if name not in values])
        return made


class MessageCodec(PlainCodec):
    """Classes that are marked with `message`. A payload carries their objects without the help of a codec."""

    def __init__(self, kind: type, field_codecs: FieldCodecs) -> None:
        super().__init__(kind)
        self.tagged_class = self._kind = kind
        self.field_codecs = field_codecs

    @property
    def tag(self) -> str:
        """The name under which the class is sent."""
        return str(vars(self._kind)[MESSAGE_MARK].name)

    @cached_property
    def _as_dataclass(self) -> Codec:
        """The codec that builds an object from JSON.

        The library's clocks are not dataclasses, so they get a `PlainCodec`.
        """
        if not is_buildable(self._kind):
            return PlainCodec(self._kind)
        return DataclassCodec(DataclassRecord(self._kind), self.field_codecs)

    def from_plain(self, value: Any) -> Any:
        """Turn a map of fields into the node of a message."""
        if type(value) is not dict:
            return super().from_plain(value)
        return SavedMessage(self.tag, _fields_from_plain(value, self.field_codecs()))

    def from_json(self, value: Any) -> Any:
        """Build the object from a map of its fields."""
        return self._as_dataclass.from_json(value)

    def json_shape(self, depth: int, *, is_lax: bool = False) -> JsonShape:
        """Describe the fields."""
        return self._as_dataclass.json_shape(depth, is_lax=is_lax)


class ModelCodec(ObjectCodec[ModelRecord]):
    """Pydantic models."""

    def from_json(self, value: Any) -> Any:
        """Let the model validate the JSON."""
        try:
            with suppress(TypeError):  # plain data may also hold datetimes and bytes
                return self.kind.model_validate_json(json.dumps(value), by_name=True, by_alias=True)
            return self.kind.model_validate(value, by_name=True, by_alias=True)
        except Exception as error:
            raise Mismatch(f"{self.tag} refused the fields: {summary(error)}") from error

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:  # noqa: ARG002 - its fields are always lax
        """Describe the JSON shape of the fields, except for fields whose input the model's own code processes first."""
        model = self.kind
        if prepares_input(model):
            return None
        shapes = {
            name: None if prepares_field(model, name) else codec.json_shape(depth, is_lax=True)
            for name, codec in self.codecs.items()
            if model.model_fields[name].validation_alias in (None, name)
        }
        if model.__pydantic_root_model__:
            return shapes.get("root")
        required = [name for name in shapes if model.model_fields[name].is_required()]
        is_closed = model.model_config.get("extra") == "forbid" and len(shapes) == len(self.codecs)
        return ["object", shapes, required, is_closed]

    def dropped(self, received: Tagged) -> list[str]:
        """Return the unknown fields with data that a model with ``extra="forbid"`` reads past, and nothing keeps."""
        if received.value.keys() <= self.names or KEEPING.get() or self.kind.model_config.get("extra") != "forbid":
            return []
        marked = (name for name in received.value if _HOLDS_DATA + name in (received.unset or ()))
        return [f"{self.tag}.{name}" for name in marked if name not in input_names(self.kind)]

    def _unpack_newer(self, received: Tagged) -> Any:
        """Build the model, without the fields that it would ignore. An argument must not lose a field that was set."""
        extra, unset = self.kind.model_config.get("extra"), received.unset or ()
        if extra == "allow":  # pydantic would serve an excluded field as an extra one
            return self._load(self._each(received.visible(self.codecs), "unpack"), received)

        # The model sees an unknown field if it may take it as input, or if it has to refuse it.
        names, is_prepared = input_names(self.kind), prepares_input(self.kind)
        given = {
            name: part
            for name, part in received.value.items()
            if is_prepared or names.get(name) in self.codecs or (extra == "forbid" and name not in unset)
        }
        values = self._each(given, "unpack")

        unknown = [name for name in received.value if name not in self.names]
        for name in unknown if received.is_argument and extra is None else ():
            if name not in unset and not self._is_converted(name, values, received):
                raise unknown_field(self.tag, name)
        made = self._load(values, received)
        if KEEPING.get() is not None and self.record.keeps_unknown:
            unused = [name for name in unknown if not self._is_converted(name, values, received)]
            self._keep(made, values, received, unused)
        return made

    def _is_converted(self, name: str, values: dict[str, Any], received: Tagged) -> bool:
        """Return whether the model makes use of an unknown field, as a validator may after a rename."""
        if name not in values:
            return False
        others = {key: part for key, part in values.items() if key != name}
        builds = []
        with suppress(Mismatch):
            for given in values, others, values, others:
                builds.append(self._written(self._load(given, received)))  # noqa: PERF401 - a failed build counts
            # Only what two equal builds agree on counts. They alternate, so a clock that ticks between is no evidence.
            full, short, full_again, short_again = builds
            return bool((full & full_again) - short or (short & short_again) - full_again)
        return len(builds) == 1  # it cannot be built without the field

    def _written(self, model: Any) -> set[tuple[str, str]]:
        """Return the `_leaves` of the fields that were set in ``model``.

        Leaves can be compared reliably, which arbitrary objects and NaN cannot.
        """
        return set(_leaves(self._each({name: getattr(model, name) for name in model.model_fields_set}, "pack")))


def _leaves(packed: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each scalar and each empty container in a packed value."""
    if (marked := vars(type(packed)).get(MESSAGE_MARK)) is not None:
        packed = Tagged(marked.name, marked.tagged(marked.read(packed)))
    if type(packed) is Tagged:
        yield from _leaves(packed.value, f"{path}:{packed.tag}")
    elif isinstance(packed, dict) and packed:
        for key, part in packed.items():
            yield from _leaves(part, f"{path}[{key!r}]")
    elif isinstance(packed, (list, tuple)) and packed:
        is_set = path.endswith((":set", ":frozenset"))  # its order is arbitrary
        for index, part in enumerate(packed):
            yield from _leaves(part, f"{path}[{'' if is_set else index}]")
    else:
        yield path, repr(packed)


def unknown_field(model: str, name: str) -> Mismatch:
    """Make the error for a field that a model must not drop."""
    return Mismatch(f'{model} has no field {shown(name)} on this node; to drop it, set extra="ignore"')


# -- registered types


class RegisteredCodec(ValueCodec):
    """A class that was given to `register_type`. Only the program knows its plain form."""

    def from_json(self, value: Any) -> Any:
        """Pass the JSON to the program's ``unpack``."""
        return self.unpack(Tagged(self.tag, value))

    def _json_shape(self, depth: int, *, is_lax: bool) -> JsonShape:  # noqa: ARG002 - it has no parts
        return None


_registered_as: dict[str, ValueCodec] = {}


def register_type(
    cls: type[Any], /, pack: Callable[[Any], Any], unpack: Callable[[Any], Any], *, name: str | None = None
) -> None:
    """Let handlers and `@message` classes send and receive objects of a class that their annotations name.

    ``pack`` turns an object into a plain value (None, bool, int, float, str, bytes, aware datetime, list, or dict with
    str keys), and ``unpack`` turns it back. If either raises, the value is rejected. Call this on all nodes before the
    first message that needs it, ideally where the class is defined. ``name`` identifies the type on the wire; the
    default is the module and qualified name of the class.

    >>> register_type(range, pack=lambda span: [span.start, span.stop, span.step], unpack=lambda sent: range(*sent))
    """
    if not isinstance(cls, type):
        raise TypeError(f"register_type takes a class, not {cls!r}")
    if name is not None and (not isinstance(name, str) or not name):
        raise TypeError(f"register_type: name is {name!r}; it must be a non-empty str")
    codec = REGISTERED[cls] = RegisteredCodec(cls, home_of(cls) if name is None else name, pack, unpack)
    _registered_as[codec.tag] = codec


def registered_codec(kind: type) -> ValueCodec | None:
    """Return the codec of a registered class, or None."""
    return cast("ValueCodec | None", REGISTERED.get(kind))


def registered_as(tag: str) -> ValueCodec | None:
    """Return the codec of the class that was last registered under a name, or None."""
    return _registered_as.get(tag)
