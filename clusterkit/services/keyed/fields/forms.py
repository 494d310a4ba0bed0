"""Records the types that loading a field would lose, and restores them. This module is pure.

A payload has no tuples, no `Counter` and no `IntEnum`, and the annotation does not always name those types.
So a field is loaded on trial and compared with the original. The differences are its *form*, which is saved next to the
payload. A difference that a form cannot express is a *loss*. It is refused if a container would lose its class or its
factory. Other losses only get a warning, because they may be harmless, as a cache's is, or depend on the data.

A form is ``[class, parts]``, or ``["defaultdict", parts, factory]``. ``class`` is "" if the value has the right class
already. For an object, ``parts`` has forms by field name. For a container it is a list of ``[start, stop, form]``, so
that a run of equal forms is saved once. The parts of a dict are its values followed by its keys. The elements of a set
are in the order of their `repr`. For a datetime or a time, the form is ``["timezone", name]``. A state that an earlier
release has saved may also have ``["ZoneInfo", key]`` for a time.

For example, ``[(1, 2), (3, 4), [5]]`` in a field without an annotation has the form ``["", [[0, 2, ["tuple", []]]]]``:
the outer list has the right class, and its elements 0 and 1 are tuples.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, time, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from itertools import chain, groupby
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any, get_origin
from zoneinfo import ZoneInfo

from clusterkit.core.values.codecs.base import SCALARS
from clusterkit.core.values.codecs.containers import has_same_default
from clusterkit.core.values.codecs.objects import registered_codec
from clusterkit.core.values.codecs.zones import zone_name
from clusterkit.core.values.field_checks import shown
from clusterkit.core.values.records import is_record, is_simple_model, record_of
from clusterkit.core.values.tuple_order import MovedFieldsError, TupleOrder
from clusterkit.services.keyed.fields.inferred import FieldClasses, is_data_class

Form = list[Any] | None

_SINGLE = (bool, int, float, str, bytes, bytearray)
_SEQUENCES, _SETS, _DICTS = (list, tuple), (set, frozenset), (dict, OrderedDict, Counter, defaultdict)
_BUILT_IN: dict[str, type] = {kind.__name__: kind for kind in (*_SINGLE, *_SEQUENCES, *_SETS, *_DICTS, Decimal)}
_NAMES = {kind: name for name, kind in _BUILT_IN.items()}
_METHODS = (MethodType, BuiltinMethodType, MethodWrapperType)
_COMPARED = {*SCALARS, Decimal, *_METHODS}  # in a factory; for anything else, identity counts
_STATELESS = {*_COMPARED, FunctionType, partial, ModuleType}  # apart from what they hold
_INITIAL = "initial"  # the factory of the field's value in a new actor
_CACHE_ADVICE = "make it a field, or begin its name with _ if it may be computed again"


class Comparison:
    """Compares one field with its loaded copy. ``initial`` is the value of the field in a new actor."""

    def __init__(self, classes: FieldClasses, initial: Any) -> None:
        self.losses: dict[str, tuple[str, bool]] = {}
        """By the description of each loss: the path of the first part that it affects, and whether it is refused."""
        self._classes = classes
        self._initial = initial
        self._path: list[Any] = []

    def form(self, value: Any, loaded: Any) -> Form:
        """Return the form of ``value``: the types that it has and that ``loaded``, its reloaded copy, has lost.

        Return None if there is no difference that a form can record.
        """
        kind = type(value)
        if kind is type(loaded) and kind not in _NAMES and (kind in SCALARS or registered_codec(kind)):
            return None  # None, or a class of which the program has said what its objects consist of
        compare: Callable[[Any, Any], Form]
        for family, compare in ((_SEQUENCES, self._sequence), (dict, self._dict), (_SETS, self._set)):
            if isinstance(value, family) and isinstance(loaded, family) and len(value) == len(loaded):
                return compare(value, loaded)
        if isinstance(value, _SINGLE) and isinstance(loaded, _SINGLE) and (value == loaded or value != value):  # noqa: PLR0124 - NaN
            return _form(self._class(value, loaded), [])
        if kind is not type(loaded):
            self._lose_class(value, loaded)
        elif kind in _NAMES and kind is not Decimal:
            self._lose("will be loaded with another value")
        elif is_record(kind):
            return self._object(value, loaded)
        return (
            self._moment(value, loaded)
            if isinstance(loaded, (datetime, time)) and isinstance(value, type(loaded))
            else None
        )

    def _lose(self, what: str, *, is_refused: bool = False) -> None:
        steps = (step if type(step) is _Attribute else f"[{_shown_key(step)}]" for step in self._path)
        self.losses.setdefault(what, ("".join(steps), is_refused))

    def _lose_class(self, value: Any, loaded: Any) -> None:
        text = f"is of type {type(value).__qualname__}, and will be loaded as {type(loaded).__qualname__}"
        if is_data_class(type(value)) or type(value) in _NAMES or type(value).__module__ == "numpy":
            self._lose(f"{text}: let its value and its annotation agree")
        else:
            self._lose(
                f"{text}: use register_type, and annotate it",
                is_refused=isinstance(value, (list, tuple, set, frozenset, dict)),
            )

    def _class(self, value: Any, loaded: Any) -> str:
        """Return the class name for a form, or "" if the loaded value has the right class or cannot be given it."""
        kind = type(value)
        if kind is type(loaded):
            return ""
        if kind in _NAMES:
            return _NAMES[kind]
        if isinstance(value, Enum) or (isinstance(value, tuple) and hasattr(kind, "_make")):
            return self._classes.name_of(kind)
        self._lose_class(value, loaded)
        return ""

    def _part(self, step: Any, value: Any, loaded: Any) -> Form:
        self._path.append(step)
        form = self.form(value, loaded)
        self._path.pop()
        return form

    def _runs(self, steps: Iterable[Any], values: list[Any], loaded: list[Any]) -> list[Any]:
        if _are_same_scalars(values, loaded):
            return []
        if (mine := _contents(values)) and _are_same_scalars(mine, _contents(loaded)):
            if type(values[0]) is type(loaded[0]):
                return []
            form = self._part(next(iter(steps)), values[0], loaded[0])  # they can only differ in their one class
            return [] if form is None else [[0, len(values), form]]
        return _runs_of(map(self._part, steps, values, loaded, strict=False))

    def _sequence(self, value: Any, loaded: Any) -> Form:
        return _form(self._class(value, loaded), self._runs(range(len(value)), list(value), list(loaded)))

    def _dict(self, value: Any, loaded: Any) -> Form:
        runs = self._runs(value, [*value.values()], [*loaded.values()])
        for start, stop, form in self._runs(value, [*value], [*loaded]):
            runs.append([len(value) + start, len(value) + stop, form])
        if type(value) is not defaultdict:
            return _form(self._class(value, loaded), runs)
        if type(loaded) is defaultdict and _is_same_factory(value.default_factory, loaded.default_factory):
            return _form("", runs)
        with suppress(LookupError):
            return ["defaultdict", runs, self._factory(value.default_factory)]
        if _holds_state(value.default_factory):  # as `lambda: len(ids)` does, so today's result says nothing
            remedy = "use a class such as list, or a function that holds no object, not even self"
        elif has_same_default(value, loaded):
            return _form("", runs)
        else:
            remedy = "use a class such as list, or annotate it as defaultdict[K, V] if the factory gives V()"
        self._lose(f"is a defaultdict whose default_factory is not saved: {remedy}", is_refused=True)
        return _form("", runs)

    def _factory(self, factory: Any) -> Any:
        """Describe the factory of a `defaultdict`. Stored data never names a function. Raises `LookupError`."""
        if factory is None:
            return None
        if isinstance(factory, type) and (factory in _NAMES or is_data_class(factory)):
            return _NAMES.get(factory) or self._classes.name_of(factory)
        if _is_same_factory(factory, getattr(self._initial, "default_factory", None)):
            return _INITIAL
        if type(factory) is partial and factory.func is defaultdict and len(factory.args) == 1 and not factory.keywords:
            return [self._factory(factory.args[0])]
        raise LookupError

    def _set(self, value: Any, loaded: Any) -> Form:
        if SCALARS.issuperset(kinds := set(map(type, value))) and kinds == set(map(type, loaded)):
            return _form(self._class(value, loaded), [])
        twins = {element: element for element in value}
        forms = [(element, self.form(twins.get(element, element), element)) for element in loaded]
        if any(form != forms[0][1] for _, form in forms):
            forms.sort(key=lambda pair: repr(pair[0]))
            if any("frozenset(" in repr(element) for element, _ in forms):  # each process would sort them differently
                self._lose("is a set whose elements will lose their types: annotate it with them")
                forms = []
        return _form(self._class(value, loaded), _runs_of(form for _, form in forms))

    def _object(self, value: Any, loaded: Any) -> Form:
        record = record_of(type(value))
        saved, theirs = record.peek(value), record.peek(loaded)
        parts = {}
        for name, part in saved.items():
            if type(part) in SCALARS and type(part) is type(other := theirs.get(name)) and part == other:
                continue
            if (form := self._part(_Attribute(f".{name}"), part, theirs.get(name))) is not None:
                parts[name] = form
        self._unsaved_attributes(value, loaded, getattr(value, "__dict__", {}).keys() - saved.keys())
        return _form("", parts)

    def _unsaved_attributes(self, value: Any, loaded: Any, names: Iterable[str]) -> None:
        for name in sorted(name for name in names if not name.startswith("_")):
            if isinstance(getattr(type(value), name, None), cached_property):
                if name not in vars(loaded) or not _is_rebuilt(vars(value)[name], vars(loaded)[name]):
                    self._lose(f"has a cached_property {name} that is not saved: {_CACHE_ADVICE}")
            elif not _is_rebuilt(vars(value)[name], getattr(loaded, name, self)):
                self._lose(f"has an attribute {name} that is not saved: make it a field, or begin its name with _")
        for name, part in (getattr(value, "__pydantic_private__", None) or {}).items():
            if not _is_rebuilt(part, (loaded.__pydantic_private__ or {}).get(name, self)):
                remedy = f"make it a field, or a cached_property named {name} if it is a cache"
                self._lose(f"has a private attribute {name} that is not saved: {remedy}")
        for name in getattr(value, "__pydantic_extra__", None) or ():
            if name in type(value).__pydantic_fields__:
                self._lose(
                    f"has an extra value that will replace its field {name}: set that field by its alias",
                    is_refused=True,
                )

    def _moment(self, value: datetime | time, loaded: datetime | time) -> Form:
        zone = value.tzinfo
        if zone is not None and zone.utcoffset(None) is None and type(zone) is not type(loaded.tzinfo):
            kind = f"{type(zone).__module__}.{type(zone).__qualname__}"
            self._lose(f"has a {kind} as its zone, and only its UTC offset is saved: use ZoneInfo with the zone's name")
        elif type(zone) is timezone and (name := zone_name(value)):
            return ["timezone", name]
        return None


class _Attribute(str):
    """The name of an attribute in the path of a loss, as opposed to an index or a key."""

    __slots__ = ()


def _shown_key(key: Any) -> str:
    """Return the text for an index or a key in a path. Only a small int is shown, to keep user data out of logs."""
    return str(key) if type(key) is int and abs(key) < 1_000 else "..."


def _form(name: str, parts: Any) -> Form:
    return [name, parts] if name or parts else None


def _are_same_scalars(values: list[Any], loaded: list[Any]) -> bool:
    kinds = [*map(type, values)]
    return SCALARS.issuperset(kinds) and kinds == [*map(type, loaded)] and values == loaded


def _contents(values: list[Any]) -> list[Any]:
    """Return one flat list of the lengths and the elements of ``values``.

    The result is empty unless ``values`` are sequences, dicts or models, all of the same class.
    """
    if len(kinds := set(map(type, values))) != 1:
        return []
    kind: Any = kinds.pop()
    if is_simple_model(kind):
        kind, values = dict, [*map(vars, values)]
    if kind is dict:
        return [*map(len, values), *chain(*values), *chain(*map(dict.values, values))]
    return [*map(len, values), *chain(*values)] if issubclass(kind, _SEQUENCES) else []


def _runs_of(forms: Iterable[Form]) -> list[Any]:
    runs, start = [], 0
    for form, equal in groupby(forms):
        stop = start + len(list(equal))
        if form is not None:
            runs.append([start, stop, form])
        start = stop
    return runs


def _is_rebuilt(value: Any, loaded: Any) -> bool:
    """Return whether loading has recreated an unsaved attribute. Objects that have no ``==`` count as equal."""
    kind: Any = type(value)
    with suppress(Exception):  # `==` is the user's code
        return kind is type(loaded) and (kind.__eq__ is vars(object)["__eq__"] or bool(value == loaded))
    return True


def _is_same_factory(one: Any, other: Any) -> bool:
    """Return whether two factories are equivalent, like the same lambda from two runs of ``__init__``."""
    pairs = [(one, other)]
    for mine, theirs in pairs:
        if mine is theirs or (type(mine) is type(theirs) and type(mine) in _COMPARED and mine == theirs):
            continue
        is_same_code = type(mine) is type(theirs) is FunctionType and mine.__code__ is theirs.__code__
        if not (is_same_code or type(mine) is type(theirs) is partial) or len(_held(mine)) != len(_held(theirs)):
            return False
        known = {(id(first), id(second)) for first, second in pairs}  # a function may hold itself
        pairs += [pair for pair in zip(_held(mine), _held(theirs), strict=True) if tuple(map(id, pair)) not in known]
    return True


def _holds_state(factory: Any) -> bool:
    """Return whether a factory holds anything other than classes, functions, modules, numbers and strings."""
    reached = [factory]
    for part in reached:
        reached += [held for held in _held(part) if id(held) not in map(id, reached)]
    return not all(type(part) in _STATELESS or isinstance(get_origin(part) or part, type) for part in reached)


def _held(factory: Any) -> list[Any]:
    """Return the arguments of a partial, the defaults and captured variables of a function, or a method's object."""
    if type(factory) is partial:
        return [factory.func, *factory.args, *factory.keywords.values()]
    if type(factory) is not FunctionType:
        return [factory.__self__] if isinstance(factory, _METHODS) else []
    held = [*(factory.__defaults__ or ()), *(factory.__kwdefaults__ or {}).values()]
    for cell in factory.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            held.append(cell.cell_contents)
    return held


class Restoration:
    """Gives one loaded field its types back. A part that cannot get its class stays as it was loaded."""

    def __init__(self, classes: FieldClasses, initial: Any, order: TupleOrder | None = None) -> None:
        self._order = order or TupleOrder({})
        self.failed: set[str] = set()
        """The classes that are not loaded, or that no longer accept their values."""
        self._classes = classes
        self._initial = initial

    def apply(self, form: Any, loaded: Any) -> Any:
        """Return a loaded value with the types of its form. Objects are changed in place."""
        name, parts, *factory = form
        if type(parts) is dict:
            self._fields(parts, loaded)
            return loaded
        try:
            if type(parts) is str:
                zone = ZoneInfo(parts) if name == "ZoneInfo" else timezone(loaded.utcoffset(), parts)
                return loaded.replace(tzinfo=zone)
            kind = self._class(name) if name else type(loaded)
            if factory:
                return defaultdict(self._factory(*factory), self._items(parts, loaded))
            return self._rebuilt(kind, parts, loaded)
        except LookupError, TypeError, ValueError, AttributeError, MovedFieldsError:
            self.failed.add(shown(name))
            return self.apply(["", parts], loaded) if name and parts and type(parts) is list else loaded

    def _class(self, name: str) -> Any:
        if (kind := _BUILT_IN.get(name) or self._classes.find(name)) is None:
            raise LookupError(name)
        return kind

    def _factory(self, described: Any) -> Callable[[], Any] | None:
        if type(described) is list:
            return partial(defaultdict, self._factory(*described))
        return self._initial.default_factory if described == _INITIAL else described and self._class(described)  # type: ignore[no-any-return]

    def _rebuilt(self, kind: Any, runs: list[Any], loaded: Any) -> Any:
        if isinstance(loaded, dict) and issubclass(kind, dict):
            items = self._items(runs, loaded)
            if kind is not type(loaded):
                return kind(items)
            loaded.clear()
            loaded.update(items)
            return loaded
        if any(isinstance(loaded, family) and issubclass(kind, family) for family in (_SEQUENCES, _SETS)):
            parts = sorted(loaded, key=repr) if runs and isinstance(loaded, _SETS) else list(loaded)
            parts = self._parts(runs, self._order.to_saved(type(loaded), parts))
            return getattr(kind, "_make", kind)(self._order.to_present(kind, parts))
        if isinstance(loaded, _SINGLE) and issubclass(kind, _SINGLE):
            plain = loaded.value if isinstance(loaded, Enum) else loaded
            if (made := kind(plain)) == plain:
                return made
        raise ValueError(kind)

    def _items(self, runs: list[Any], loaded: dict[Any, Any]) -> dict[Any, Any]:
        parts = self._parts(runs, [*loaded.values(), *loaded])
        return dict(zip(parts[len(loaded) :], parts, strict=False))

    def _parts(self, runs: list[Any], parts: list[Any]) -> list[Any]:
        for start, stop, form in runs:
            parts[start:stop] = [self.apply(form, part) for part in parts[start:stop]]
        return parts

    def _fields(self, forms: dict[str, Any], loaded: Any) -> None:
        present = record_of(type(loaded)).peek(loaded) if is_record(type(loaded)) else {}
        extras = getattr(loaded, "__pydantic_extra__", None) or {}
        for name in forms.keys() & present.keys():
            value = self.apply(forms[name], present[name])
            if name in extras:
                extras[name] = value
            else:
                object.__setattr__(loaded, name, value)
