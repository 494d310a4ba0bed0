"""Generates the fields of actors by key, with their types and values, from a seeded `random.Random`.

    fields = generate_fields(rng)
    cls = actor_class(fields, bases=(Handlers,))
    actor.name = field.value(rng)
    describe(actor.name)  # equal texts mean equal values of exactly the same types

Every value survives a restart, except in the fields that ``losses=True`` adds. Their ``may_be_lost`` is true.
"""

import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import is_dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from itertools import count
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any, NamedTuple, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel, create_model
from typing_extensions import TypedDict

from clusterkit import GenServer

HOME = sys.modules["generated_models"] = ModuleType("generated_models")
"""The module of the generated classes."""
_numbers = count()


class Kind(NamedTuple):
    """An annotation, and a function that makes values for it."""

    hint: Any
    make: Callable[[Random], Any]


class Field(NamedTuple):
    """A field that is annotated in the ``"class"`` or in a ``"base"`` class, or is only set in ``"__init__"``."""

    name: str
    declared: str
    hint: Any
    value: Callable[[Random], Any]
    seed: int
    may_be_lost: bool = False

    def default(self) -> Any:
        value = self.value(Random(self.seed))
        is_empty = isinstance(value, list | tuple | dict | set) and not value
        return value if is_empty or self.declared != "__init__" else None  # only a blank value needs no annotation


def generate_fields(rng: Random, *, losses: bool = False, refused: bool = False) -> list[Field]:
    """Return one to four fields. With ``losses``, the last may hold values that no release can restore.

    With ``refused``, those include the values that an actor refuses to save.
    """
    fields = []
    for number in range(rng.randint(1, 4)):
        declared = rng.choice(["class", "class", "base", "__init__"])
        fields.append(Field(f"field_{number}", declared, *_any_kind(rng, 3), rng.getrandbits(32)))
    if losses:
        kind = Kind(Any, rng.choice(_LOSSES if refused else _LOSSES[::2]))
        for _ in range(rng.randint(0, 2)):
            kind = rng.choice([_list, _optional, _dict_by_name, _dataclass])(rng, kind)
        declared = rng.choice(["__init__" if refused else "class", "__init__"])  # a refused default refuses its class
        fields.append(Field("fragile", declared, *kind, rng.getrandbits(32), may_be_lost=True))
    return fields


def generate_basic_fields(rng: Random) -> list[Field]:
    """Return annotated fields of the types that release 0.3.0 could save."""
    fields = []
    for number in range(rng.randint(1, 4)):
        kind = rng.choice(_SCALARS + _TAGGED)
        for _ in range(rng.randint(0, 2)):
            kind = rng.choice([_list, _optional, _tuple, _dict_by_name, _dataclass])(rng, kind)
        fields.append(Field(f"field_{number}", rng.choice(["class", "base"]), *kind, rng.getrandbits(32)))
    return fields


def actor_class(fields: Sequence[Field], bases: tuple[type, ...] = (GenServer,), name: str = "Generated") -> type:
    """Return a class with these fields. ``bases`` may have handlers and further fields."""

    def declare(declared: str) -> dict[str, Any]:
        own = [field for field in fields if field.declared == declared]
        return {"__annotations__": {field.name: field.hint for field in own}} | {f.name: f.default() for f in own}

    def init(self: Any) -> None:
        super(cls, self).__init__()
        vars(self).update({field.name: field.default() for field in fields if field.declared == "__init__"})

    base = type(f"{name}Base", bases, declare("base"))
    cls = type(name, (base,), declare("class") | {"__init__": init})
    return cls


def describe(value: Any, seen: list[Any] | None = None) -> str:
    """Return all that a program can find out about a value, including which of its mutable parts are one object."""
    seen, kind = [] if seen is None else seen, type(value).__qualname__
    if type(value).__hash__ is None:
        if any(value is other for other in seen):
            return f"<{kind} again>"
        seen.append(value)
    if isinstance(value, set | frozenset):
        return f"{kind}({sorted(describe(part, seen) for part in value)})"
    if isinstance(value, dict):
        parts = [f"{describe(key, seen)}: {describe(part, seen)}" for key, part in value.items()]
        factory = getattr(value, "default_factory", None)
        return f"{kind}({', '.join(parts)}; missing: {factory and describe(factory())})"
    if isinstance(value, list | tuple):
        return f"{kind}({', '.join(describe(part, seen) for part in value)})"
    if is_dataclass(value) or isinstance(value, BaseModel):
        names = sorted({*getattr(value, "__dict__", ()), *getattr(value, "__dataclass_fields__", ())})
        parts = [f"{name}={describe(getattr(value, name), seen)}" for name in names]
        return f"{kind}({', '.join(parts)}; set: {sorted(getattr(value, 'model_fields_set', ()))})"
    return f"{kind}:{value!r}"


# -- single values


def _new(make: Callable[[str], Any]) -> Any:
    """Make a class with a new name, where a program would define it."""
    cls = make(name := f"Type{next(_numbers)}")
    cls.__module__ = HOME.__name__
    setattr(HOME, name, cls)
    return cls


def _one_of(hint: Any, *values: Any) -> Kind:
    return Kind(hint, lambda rng: rng.choice(values))


_SCALARS = [
    _one_of(int, 0, 1, 2, -7, 2**40),
    _one_of(str, "", "a", "b", "pear"),
    _one_of(float, 0.0, 1.0, 2.5, 1),
    _one_of(bool, False, True),
    _one_of(bytes, b"", b"\xff"),
]
_ZONES = [None, UTC, ZoneInfo("Asia/Tokyo")]
_TAGGED = [
    _one_of(Decimal, Decimal("1.10"), Decimal("1.1"), Decimal(0)),
    _one_of(date, date(2030, 1, 2), date(1999, 12, 31)),
    _one_of(datetime, *(datetime(2030, 1, 2, 3, tzinfo=zone) for zone in _ZONES)),
    _one_of(timedelta, timedelta(0), timedelta(days=3, microseconds=1)),
    _one_of(UUID, UUID(int=1), UUID(int=2)),
    _one_of(Path, Path("a/b"), Path("c")),
]


def _enum(rng: Random, bases: Sequence[Any] = (IntEnum, StrEnum, IntFlag, Enum)) -> Kind:
    cls = _new(lambda name: rng.choice(bases)(name, ["a", "b"]))
    return _one_of(cls, *cls)


def _new_type(rng: Random) -> Kind:
    inner = rng.choice(_SCALARS + _TAGGED)
    return Kind(_new(lambda name: NewType(name, inner.hint)), inner.make)


def _single(rng: Random) -> Kind:
    return rng.choice([_enum, _new_type, lambda rng: rng.choice(_SCALARS), lambda rng: rng.choice(_TAGGED)])(rng)


def _hashable(rng: Random) -> Kind:
    return rng.choice([_tuple, _named_tuple])(rng, _single(rng)) if rng.random() < 0.3 else _single(rng)


# -- containers and objects


def _several(rng: Random, kind: Kind) -> list[Any]:
    return [kind.make(rng) for _ in range(rng.choice([0, 1, 2, 3]))]


def _list(_: Random, inner: Kind) -> Kind:
    return Kind(list[inner.hint], lambda rng: _several(rng, inner))


def _optional(_: Random, inner: Kind) -> Kind:
    return Kind(inner.hint | None, lambda rng: inner.make(rng) if rng.random() < 0.7 else None)


def _tuple(rng: Random, inner: Kind) -> Kind:
    if rng.random() < 0.5:
        return Kind(tuple[inner.hint, ...], lambda rng: tuple(_several(rng, inner)))
    return Kind(tuple[int, inner.hint], lambda rng: (rng.randrange(3), inner.make(rng)))


def _named_tuple(_: Random, inner: Kind) -> Kind:
    cls = _new(lambda name: NamedTuple(name, [("rank", int), ("part", inner.hint)]))
    return Kind(cls, lambda rng: cls(rng.randrange(3), inner.make(rng)))


def _set(rng: Random, _: Kind) -> Kind:
    cls, element = rng.choice([set, frozenset]), _hashable(rng)
    return Kind(cls[element.hint], lambda rng: cls(_several(rng, element)))


def _dict_by_name(_: Random, inner: Kind) -> Kind:
    return Kind(dict[str, inner.hint], lambda rng: dict(zip("abc", _several(rng, inner), strict=False)))


def _dict(rng: Random, inner: Kind) -> Kind:
    cls, key = rng.choice([dict, dict, OrderedDict]), _hashable(rng)
    return Kind(cls[key.hint, inner.hint], lambda rng: cls((name, inner.make(rng)) for name in _several(rng, key)))


def _counts(rng: Random, _: Kind) -> Kind:
    key = _hashable(rng)
    if rng.random() < 0.5:
        return Kind(Counter[key.hint], lambda rng: Counter(_several(rng, key)))
    return Kind(defaultdict[key.hint, int], lambda rng: defaultdict(int, Counter(_several(rng, key))))


def _typed_dict(_: Random, inner: Kind) -> Kind:
    cls = _new(lambda name: TypedDict(name, {"rank": int, "part": inner.hint}))
    return Kind(cls, lambda rng: {"rank": rng.randrange(3), "part": inner.make(rng)})


def _dataclass(rng: Random, inner: Kind) -> Kind:
    options = {"frozen": rng.random() < 0.3, "slots": rng.random() < 0.3}
    cls = _new(lambda name: make_dataclass(name, [("rank", int), ("part", inner.hint)], **options))
    return Kind(cls, lambda rng: cls(rng.randrange(3), inner.make(rng)))


def _model(_: Random, inner: Kind) -> Kind:
    cls = _new(lambda name: create_model(name, rank=(float, 0), part=(inner.hint, ...)))
    return Kind(cls, lambda rng: cls(part=inner.make(rng), **rng.choice([{}, {"rank": 2}])))


_CONTAINERS = [_list, _optional, _tuple, _named_tuple, _set, _dict_by_name, _dict, _counts, _typed_dict]
_OBJECTS = [_dataclass, _dataclass, _model]


# -- values of which the annotation does not say enough, or says something else


def _vague(rng: Random) -> Kind:
    numbers, words = _enum(rng, [IntEnum, IntFlag]), _enum(rng, [StrEnum])
    pair = _named_tuple(rng, words)

    def anything(rng: Random, depth: int = 2) -> Any:
        if not depth or rng.random() < 0.3:
            return rng.choice([numbers, words, pair, *_SCALARS]).make(rng)
        parts = [anything(rng, depth - 1) for _ in range(rng.randrange(3))]
        named = {rng.choice([words, _SCALARS[1]]).make(rng): part for part in parts}
        return rng.choice([parts, tuple(parts), named, OrderedDict(named), defaultdict(list, named)])

    def sequence(rng: Random) -> Any:
        return rng.choice([list, tuple])(range(rng.randrange(2)))

    def counts(rng: Random) -> Any:
        made = dict.fromkeys("ab"[: rng.randrange(2)], 1)
        return rng.choice([made, Counter(made), defaultdict(int, made), defaultdict(float, made)])

    def number(rng: Random) -> Any:
        return rng.choice([1, 2, numbers.make(rng)])

    return rng.choice(
        [
            *[Kind(Any, anything)] * 4,
            Kind(rng.choice([list, list[int], tuple[int, ...], Sequence[int], list[int] | tuple[int, ...]]), sequence),
            Kind(rng.choice([dict, dict[str, int], Counter[str], defaultdict[str, int]]), counts),
            Kind(rng.choice([int, numbers.hint, int | numbers.hint, numbers.hint | int]), number),
            Kind(rng.choice([set[int], frozenset[int]]), lambda rng: rng.choice([set, frozenset])([numbers.make(rng)])),
        ]
    )


def _any_kind(rng: Random, depth: int) -> Kind:
    if not depth or rng.random() < 0.25:
        return _vague(rng) if rng.random() < 0.4 else _single(rng)
    return rng.choice(_CONTAINERS + _OBJECTS)(rng, _any_kind(rng, depth - 1))


class Markup(str):
    __slots__ = ()


class Basket(list):
    pass


_LOSSES = [  # the second and the fourth are refused
    lambda rng: rng.choice([str, Markup])("a"),
    lambda rng: rng.choice([list, Basket])([1]),
    lambda rng: rng.choice([[[], []], [[]] * 2])[: rng.randint(1, 2)] if rng.random() < 0.3 else [{"a": 1}] * 2,
    lambda rng: defaultdict(rng.choice([int, lambda: 5])),
]
