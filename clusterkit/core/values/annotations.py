"""Compiles an annotation into its codec (`clusterkit.core.values.codecs.base`) and its check.

Messages, saved state, jobs and steps all use the result, so only this module decides what an annotation means.

Compiling never fails: a value with an unknown or unresolvable annotation is sent as if it had none. A type variable
stands for the type that a subclass gives it, or otherwise for its bound. Aliases and classes may be recursive.
"""

import types
from collections import Counter, OrderedDict, abc, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Generic,
    Literal,
    NewType,
    NotRequired,
    Protocol,
    Required,
    TypeVar,
    Union,
    Unpack,
    get_args,
    get_origin,
)

from clusterkit.clocks.dotted import DottedVersionVectorSet
from clusterkit.core.values.codecs.base import PLAIN, Codec
from clusterkit.core.values.codecs.containers import (
    DictCodec,
    ListCodec,
    NamedTupleCodec,
    OptionsCodec,
    RecursiveCodec,
    SetCodec,
    TupleCodec,
    TypedDictCodec,
    UnionCodec,
)
from clusterkit.core.values.codecs.objects import DataclassCodec, MessageCodec, ModelCodec, registered_codec
from clusterkit.core.values.codecs.singles import EnumCodec, ModelDatetimeCodec, PlainCodec, value_codec
from clusterkit.core.values.field_checks import (
    CONTAINER_CHECKS,
    Check,
    MakeCheck,
    class_check,
    literal_check,
    union_check,
)
from clusterkit.core.values.hints import V, class_hints, is_alias, is_named_tuple, is_typed_dict, written_annotations
from clusterkit.core.values.records import MESSAGE_MARK, DataclassRecord, ModelRecord, is_buildable, is_model
from clusterkit.core.values.references import Reference, ReferenceCodec

Variables = Mapping[Any, Codec]
Compile = Callable[[Any], "Compiled"]

_MAX_DEPTH = 32  # of a checked annotation; a deeper one is an alias that contains itself
_QUALIFIERS = {ClassVar, Required, NotRequired}
_LISTS = {list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable}
_SETS: dict[Any, Callable[[Any], Any] | None] = {set: set, frozenset: frozenset, abc.Set: None, abc.MutableSet: set}
_DICTS: dict[Any, Callable[[Any], Any]] = {
    dict: dict,
    abc.Mapping: dict,
    abc.MutableMapping: dict,
    OrderedDict: OrderedDict,
    Counter: Counter,
}
_NO_BASES = {object, Generic, Protocol}


class Compiled:
    """One annotation, without wrappers such as `Annotated`, and its ``codec``.

    ``make_check`` builds the annotation's check from its type arguments and from the checks of its ``parts``. If
    ``make_check`` is None, the annotation can be checked only if it is a class.
    """

    def __init__(
        self, annotation: Any, codec: Codec, make_check: MakeCheck | None = None, parts: Sequence["Compiled"] = ()
    ) -> None:
        self.annotation = annotation
        self.codec = codec
        self.make_check = make_check
        self.parts = parts

    def check(self, allows_class: Callable[[type], bool]) -> Check:
        """Return a function that checks a value against the annotation (`clusterkit.core.values.field_checks`).

        Raises `TypeError` if values of this annotation cannot be checked.

        ``allows_class`` says whether the annotation may name a class that msgpack lacks.

        >>> compile_annotation(tuple[int, str | None]).check(allows_class=lambda kind: False)([1, None])
        (1, None)
        """
        made: dict[Compiled, Check] = {}  # an alias is checked once, however many paths lead to it

        def check_of(compiled: Compiled, depth_left: int) -> Check:
            if not depth_left:
                raise TypeError("the annotation is nested too deep; does an alias contain itself?")
            if compiled.make_check is None:
                return class_check(compiled.annotation, allows_class)
            if compiled not in made:
                checks = [check_of(part, depth_left - 1) for part in compiled.parts]
                made[compiled] = compiled.make_check(get_args(compiled.annotation), checks)
            return made[compiled]

        return check_of(self, _MAX_DEPTH)


def compile_annotation(annotation: Any) -> Compiled:
    """Compile an annotation."""
    return _Compiler({}, {}).compile(annotation)


def codec_of(annotation: Any) -> Codec:
    """Return the codec of an annotation."""
    return compile_annotation(annotation).codec


def compilers_in(cls: type) -> dict[type, Compile]:
    """Return a function like `compile_annotation` for ``cls`` and for each of its bases, by class.

    Each function resolves the type variables of its own class.
    """
    return {base: compiler.compile for base, compiler in _Compiler({}, {}).owners(cls).items()}


class _Compiler:
    """Compiles annotations. ``variables`` maps type variables to codecs, and ``known`` caches classes and aliases."""

    def __init__(self, variables: Variables, known: dict[Any, Compiled]) -> None:
        self.variables = variables
        self._known = known

    def compile(self, annotation: Any) -> Compiled:
        """Compile an annotation. It may be any object, so its code may raise any error."""
        try:
            return self._compile(annotation)
        except Exception:  # noqa: BLE001
            return Compiled(annotation, PLAIN)

    def codec(self, annotation: Any) -> Codec:
        return self.compile(annotation).codec

    def _compile(self, annotation: Any) -> Compiled:
        # Names and wrappers that stand for another annotation.
        if isinstance(annotation, TypeVar):
            return Compiled(Any if annotation is V else annotation, self._variable(annotation))
        if isinstance(annotation, NewType):
            return self.compile(annotation.__supertype__)
        origin, args = get_origin(annotation), get_args(annotation)
        if origin in {Annotated, Final}:
            return self.compile(args[0])
        if origin in _QUALIFIERS:
            return Compiled(annotation, self.codec(args[0]))
        if origin is Unpack and is_typed_dict(args[0]):
            return Compiled(annotation, OptionsCodec(self.fields(args[0])))

        if origin is Literal:  # it may hold enum members
            codecs = [self._literal(value_type, args) for value_type in dict.fromkeys(map(type, args))]
            return Compiled(annotation, UnionCodec(codecs), literal_check)
        if origin in {Union, types.UnionType}:
            members = [*map(self.compile, args)]
            return Compiled(annotation, UnionCodec([member.codec for member in members]), union_check, members)

        # An alias or a class, perhaps with type arguments. Anything else is sent as if it had no annotation.
        kind: Any = type(None) if annotation is None else origin or annotation
        if is_alias(kind):
            aliased = self._once(kind, args, lambda inner: inner.compile(kind.__value__))
            return Compiled(annotation, aliased.codec) if args else aliased
        return self._class(annotation, kind, args) if isinstance(kind, type) else Compiled(annotation, PLAIN)

    def _class(self, annotation: Any, kind: type, args: tuple[Any, ...]) -> Compiled:
        """Compile a class, with its type arguments if it has any."""
        if (container := self._container(annotation, kind, args)) is not None:
            return container
        codec = registered_codec(kind) or value_codec(kind) or self._object(kind, args)
        if isinstance(codec, ModelDatetimeCodec):  # its values are ordinary datetimes
            return Compiled(codec.kind, codec)
        has_unchecked_arguments = issubclass(kind, Reference) or kind is DottedVersionVectorSet
        return Compiled(kind if has_unchecked_arguments or annotation is None else annotation, codec)

    def _literal(self, kind: type, values: tuple[Any, ...]) -> Codec:
        codec = self.codec(kind)
        if isinstance(codec, (PlainCodec, EnumCodec)):  # other codecs may be shared
            codec.literals = tuple(value for value in values if type(value) is kind)
        return codec

    def _variable(self, variable: TypeVar) -> Codec:
        if variable in self.variables:
            return self.variables[variable]
        if variable.__constraints__:
            return UnionCodec([self.codec(constraint) for constraint in variable.__constraints__])
        return PLAIN if variable.__bound__ is None else self.codec(variable.__bound__)

    def _inside(self, kind: Any, args: tuple[Any, ...]) -> "_Compiler":
        """Return the compiler for annotations inside a generic class or alias."""
        parameters = getattr(kind, "__type_params__", ()) or getattr(kind, "__parameters__", ())
        return _Compiler(dict(zip(parameters, map(self._argument, args), strict=False)), self._known)

    def _argument(self, annotation: Any) -> Codec:
        """Return the codec of a type argument.

        Equal arguments get the same codec object, so that `_once` recognizes a second occurrence of ``Box[int]``.
        """
        variables = (annotation,) if isinstance(annotation, TypeVar) else getattr(annotation, "__parameters__", ())
        try:  # the text is a part of the key, because unions in another order are equal
            key = repr(annotation), annotation, *map(self.variables.get, variables)
            if key not in self._known:
                self._known[key] = self.compile(annotation)
        except TypeError:  # it cannot be hashed
            return self.codec(annotation)
        return self._known[key].codec

    def owners(self, kind: Any) -> dict[type, "_Compiler"]:
        """Return the compilers for ``kind`` and for each of its bases, by class.

        The compiler for ``kind`` is ``self``.
        """
        found = {kind: self}
        for base in vars(kind).get("__orig_bases__", kind.__bases__):
            origin = get_origin(base) or base
            if isinstance(origin, type) and origin not in _NO_BASES:
                found = self._inside(origin, get_args(base)).owners(origin) | found
        return found

    def _once(self, kind: Any, args: tuple[Any, ...], make: Callable[["_Compiler"], Compiled]) -> Compiled:
        """Compile a class or alias only once. A `RecursiveCodec` represents recursive references to it."""
        inner = self._inside(kind, args)
        key = kind, *inner.variables.values()
        if key not in self._known:
            link = self._known[key] = Compiled(kind, RecursiveCodec(), lambda _, checks: checks[0])
            compiled = self._known[key] = make(inner)
            link.parts, link.codec.parts = (compiled,), (compiled.codec,)
        return self._known[key]

    def _container(self, annotation: Any, kind: Any, args: tuple[Any, ...]) -> Compiled | None:
        if not (kind in {tuple, defaultdict} or kind in _LISTS or kind in _SETS or kind in _DICTS):
            return None
        parts = [self.compile(argument) for argument in (args[:1] if kind is tuple and args[1:] == (...,) else args)]
        codec = _container_codec(kind, args, [part.codec for part in parts])
        if kind not in CONTAINER_CHECKS:
            return Compiled(annotation, codec)
        if not hasattr(annotation, "__args__"):  # a bare `list`, or the `List` of typing
            return Compiled(kind, codec)
        return Compiled(annotation, codec, CONTAINER_CHECKS[kind], parts)

    def _object(self, kind: Any, args: tuple[Any, ...]) -> Codec:
        if issubclass(kind, Reference):
            return ReferenceCodec((get_origin(args[0]) or args[0]) if args else None)
        if MESSAGE_MARK in vars(kind):
            is_marked = getattr(vars(kind)[MESSAGE_MARK], "cls", None) is kind  # not a copy of a marked class
            return MessageCodec(kind, lambda: _Compiler({}, {}).fields(kind)) if is_marked else PlainCodec(kind)
        if is_typed_dict(kind) or is_named_tuple(kind) or is_model(kind) or is_buildable(kind):
            return self._once(kind, args, lambda inner: Compiled(kind, inner.with_fields(kind))).codec
        return PLAIN

    def with_fields(self, kind: Any) -> Codec:
        """Return the codec of a typed dict, a named tuple, a model or a dataclass."""
        if is_typed_dict(kind):
            return TypedDictCodec(self.fields(kind), kind=kind)
        if is_named_tuple(kind):
            codecs = self.fields(kind)
            return NamedTupleCodec(kind, [codecs.get(name, PLAIN) for name in kind._fields])
        if is_model(kind):
            return ModelCodec(ModelRecord(kind), lambda: self.model_fields(kind))
        return DataclassCodec(DataclassRecord(kind), lambda: self.fields(kind))

    def fields(self, kind: Any) -> dict[str, Codec]:
        owners, codecs = self.owners(kind), {}
        homes = {name: base for base in reversed(kind.__mro__) for name in written_annotations(base)}
        for name, hint in class_hints(kind).items():
            codecs[name] = owners.get(homes.get(name, kind), self).codec(hint)
        return codecs

    def model_fields(self, kind: Any) -> dict[str, Codec]:
        kind.model_rebuild(raise_errors=False)  # resolves names that were defined later
        return {name: self.codec(info.annotation) for name, info in kind.model_fields.items()}


def _container_codec(kind: Any, args: tuple[Any, ...], parts: list[Codec]) -> Codec:
    first, second, *_ = *parts, PLAIN, PLAIN
    if kind is tuple:
        is_open = not args or args[-1] is Ellipsis
        return TupleCodec([first] if is_open else parts, is_open=is_open)
    if kind in _LISTS:
        return ListCodec(first)
    if kind in _SETS:
        return SetCodec(_SETS[kind], first)
    return DictCodec(partial(defaultdict, _default_of(args)) if kind is defaultdict else _DICTS[kind], first, second)


def _default_of(args: tuple[Any, ...]) -> Callable[[], Any] | None:
    """Return the default factory of ``defaultdict[K, V]``: the class V, as functions cannot be sent."""
    value = args[1] if len(args) > 1 else Any
    kind = get_origin(value) or value
    if kind is defaultdict:
        return partial(defaultdict, _default_of(get_args(value)))
    return kind if isinstance(kind, type) and kind not in {Any, object, Union, types.UnionType} else None
