"""Finds the codec (`clusterkit.values.codecs.base`) for an annotation.

`codec_of` never fails: a value with an unknown or unresolvable annotation is sent as if it had none. A type variable
stands for the type that a subclass gives it, or otherwise for its bound. Aliases and classes may be recursive.
"""

import inspect
import re
import sys
import types
from collections import Counter, OrderedDict, abc, defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from types import FunctionType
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
    get_type_hints,
)

from clusterkit.values.codecs.base import PLAIN, Codec
from clusterkit.values.codecs.containers import (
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
from clusterkit.values.codecs.objects import DataclassCodec, ModelCodec, is_model, registered_codec
from clusterkit.values.codecs.singles import EnumCodec, PlainCodec, value_codec
from clusterkit.values.dataclass_fields import MESSAGE_MARK, is_buildable
from clusterkit.values.references import Reference, ReferenceCodec

Variables = Mapping[Any, Codec]
CodecOf = Callable[[Any], Codec]

_WRAPPERS = {Annotated, Final, ClassVar, Required, NotRequired}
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


def codec_of(annotation: Any) -> Codec:
    """Return the codec of an annotation."""
    return _Compiler({}, {}).codec(annotation)


def codecs_in(cls: type) -> dict[type, CodecOf]:
    """Return a function like `codec_of` for a class and each of its bases: their type variables differ."""
    return {base: compiler.codec for base, compiler in _Compiler({}, {}).owners(cls).items()}


def names_in(cls: type) -> dict[str, Any]:
    """Return the extra names that a class's annotations may use: the class itself and its type variables."""
    return {cls.__name__: cls} | {variable.__name__: variable for variable in getattr(cls, "__type_params__", ())}


def is_typed_dict(kind: Any) -> bool:
    """Return whether a class is a `TypedDict`, also of ``typing_extensions``, which pydantic needs in Python 3.11."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


def without_modules(annotation: str) -> str:
    """Return the text of an annotation as it is wherever its types are defined.

    >>> without_modules("list[shop.models.Line] | None")
    'list[Line] | None'
    """
    return re.sub(r"(?:(?:[^\W\d]\w*|<locals>)\.)+", "", annotation)


def hints_of(owner: Any, names: Mapping[str, Any]) -> dict[str, Any]:
    """Return the resolvable annotations of a function or class. ``names`` are added to its module's names."""
    names = dict(names)
    try:
        return get_type_hints(owner, localns=names)
    except Exception:  # noqa: BLE001 - a quoted annotation may be any expression
        hints: dict[str, Any] = {}
    for base in reversed(owner.__mro__) if isinstance(owner, type) else [owner]:
        for name, annotation in written_annotations(base).items():
            hints.pop(name, None)
            hints.update(_one_hint(base, name, annotation, names))
    return hints


def unresolved_in(owner: Any, names: Mapping[str, Any]) -> dict[str, str]:
    """Describe the annotations that `hints_of` leaves out, by the name of their parameter or field."""
    hints, bases = hints_of(owner, names), reversed(owner.__mro__) if isinstance(owner, type) else [owner]
    return {
        name: f"the annotation `{name}: {getattr(hint, '__forward_arg__', hint)}` of {owner.__qualname__}"
        for base in bases
        for name, hint in written_annotations(base).items()
        if name not in hints
    }


def written_annotations(owner: Any) -> dict[str, Any]:
    """Return the annotations written on a function or class. From Python 3.14, unknown names become references."""
    library: Any = sys.modules.get("annotationlib")  # `inspect` imports it where it exists
    if library is None:
        return inspect.get_annotations(owner)
    return dict(library.get_annotations(owner, format=library.Format.FORWARDREF))


def _one_hint(owner: Any, name: str, annotation: Any, names: dict[str, Any]) -> dict[str, Any]:
    module = vars(sys.modules.get(owner.__module__, types))
    alone = FunctionType(_one_hint.__code__, {})
    alone.__annotations__ = {name: annotation}
    try:
        return get_type_hints(alone, module, names)
    except Exception:  # noqa: BLE001 - as above
        return {}


class _Compiler:
    """Builds codecs. ``variables`` maps type variables to codecs, and ``known`` caches classes and aliases."""

    def __init__(self, variables: Variables, known: dict[Any, Codec]) -> None:
        self.variables = variables
        self._known = known

    def codec(self, annotation: Any) -> Codec:
        """Return the codec of an annotation. It may be any object, so its code may raise any error."""
        try:
            return self._codec(annotation)
        except Exception:  # noqa: BLE001
            return PLAIN

    def _codec(self, annotation: Any) -> Codec:
        if isinstance(annotation, TypeVar):
            return self._variable(annotation)
        if isinstance(annotation, NewType):
            return self.codec(annotation.__supertype__)
        origin, args = get_origin(annotation), get_args(annotation)
        if origin in _WRAPPERS:
            return self.codec(args[0])
        if origin is Unpack and is_typed_dict(args[0]):
            return OptionsCodec(self.fields(args[0]))
        if origin is Literal:  # it may hold enum members
            return UnionCodec([self._literal(value_type, args) for value_type in dict.fromkeys(map(type, args))])
        if origin in {Union, types.UnionType}:
            return UnionCodec([self.codec(member) for member in args])
        kind: Any = type(None) if annotation is None else origin or annotation
        if type(kind).__name__ == "TypeAliasType":  # in typing from Python 3.12 on
            return self._once(kind, args, lambda inner: inner.codec(kind.__value__))
        if not isinstance(kind, type):
            return PLAIN
        return self._container(kind, args) or registered_codec(kind) or value_codec(kind) or self._object(kind, args)

    def _literal(self, kind: type, values: tuple[Any, ...]) -> Codec:
        codec = self.codec(kind)
        if isinstance(codec, PlainCodec | EnumCodec):  # other codecs may be shared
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
        """Return the same codec for the same type argument, so that `_once` recognizes ``Box[int]`` again."""
        variables = (annotation,) if isinstance(annotation, TypeVar) else getattr(annotation, "__parameters__", ())
        try:  # the text is a part of the key, because unions in another order are equal
            key = repr(annotation), annotation, *map(self.variables.get, variables)
            if key not in self._known:
                self._known[key] = self.codec(annotation)
        except TypeError:  # it cannot be hashed
            return self.codec(annotation)
        return self._known[key]

    def owners(self, kind: Any) -> dict[type, "_Compiler"]:
        """Return the compilers of a class (this one) and of its bases."""
        found = {kind: self}
        for base in vars(kind).get("__orig_bases__", kind.__bases__):
            origin = get_origin(base) or base
            if isinstance(origin, type) and origin not in _NO_BASES:
                found = self._inside(origin, get_args(base)).owners(origin) | found
        return found

    def _once(self, kind: Any, args: tuple[Any, ...], make: Callable[["_Compiler"], Codec]) -> Codec:
        """Build the codec of a class or alias only once. A `RecursiveCodec` represents recursive references to it."""
        inner = self._inside(kind, args)
        key = kind, *inner.variables.values()
        if key not in self._known:
            link = self._known[key] = RecursiveCodec()
            codec = self._known[key] = make(inner)
            link.parts = (codec,)
        return self._known[key]

    def _container(self, kind: Any, args: tuple[Any, ...]) -> Codec | None:
        def part(index: int) -> Codec:
            return self.codec(args[index]) if index < len(args) else PLAIN

        if kind is tuple:
            is_open = not args or args[-1] is Ellipsis
            return TupleCodec([part(0)] if is_open else [self.codec(argument) for argument in args], is_open=is_open)
        if kind in _LISTS:
            return ListCodec(part(0))
        if kind in _SETS:
            return SetCodec(_SETS[kind], part(0))
        if kind is defaultdict:
            return DictCodec(partial(defaultdict, _default_of(args)), part(0), part(1))
        return DictCodec(_DICTS[kind], part(0), part(1)) if kind in _DICTS else None

    def _object(self, kind: Any, args: tuple[Any, ...]) -> Codec:
        if issubclass(kind, Reference):
            return ReferenceCodec((get_origin(args[0]) or args[0]) if args else None)
        if MESSAGE_MARK in vars(kind):
            return PlainCodec(kind)
        if is_typed_dict(kind):
            return self._once(kind, args, lambda inner: TypedDictCodec(inner.fields(kind), kind=kind))
        if issubclass(kind, tuple) and hasattr(kind, "_fields"):
            return self._once(kind, args, lambda inner: _named_tuple(kind, inner.fields(kind)))
        if is_model(kind):
            return self._once(kind, args, lambda inner: ModelCodec(kind, lambda: inner.model_fields(kind)))
        if is_buildable(kind):
            return self._once(kind, args, lambda inner: DataclassCodec(kind, lambda: inner.fields(kind)))
        return PLAIN

    def fields(self, kind: Any) -> dict[str, Codec]:
        owners, codecs = self.owners(kind), {}
        homes = {name: base for base in reversed(kind.__mro__) for name in written_annotations(base)}
        for name, hint in hints_of(kind, names_in(kind)).items():
            codecs[name] = owners.get(homes.get(name, kind), self).codec(hint)
        return codecs

    def model_fields(self, kind: Any) -> dict[str, Codec]:
        kind.model_rebuild(raise_errors=False)  # resolves names that were defined later
        return {name: self.codec(info.annotation) for name, info in kind.model_fields.items()}


def _default_of(args: tuple[Any, ...]) -> Callable[[], Any] | None:
    """Return the default factory of ``defaultdict[K, V]``: the class V, as functions cannot be sent."""
    value = args[1] if len(args) > 1 else Any
    kind = get_origin(value) or value
    if kind is defaultdict:
        return partial(defaultdict, _default_of(get_args(value)))
    return kind if isinstance(kind, type) and kind not in {Any, object, Union, types.UnionType} else None


def _named_tuple(kind: Any, codecs: dict[str, Codec]) -> Codec:
    return NamedTupleCodec(kind, [codecs.get(name, PLAIN) for name in kind._fields])
