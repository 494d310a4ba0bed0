"""Stores the exception of a step, and rebuilds it in later runs so that the same ``except`` clause catches it.

Nothing is pickled or imported, and no ``__init__`` runs. The exception's class is looked up among the loaded classes,
including those that have moved or that a function defines. If the class is not loaded, no ``except`` clause can name
it. A new class then stands in, with the same name and with the bases that are loaded.

Arguments and attributes are kept if they are plain values, or of a class that a step could return. Of any other object,
such as an HTTP response, only a part is kept: see `clusterkit.jobs.running.step_remains`.
"""

from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from typing import Any

from clusterkit.base.foreign_errors import add_note, args_of, cause_of, name_of, set_cause, state_of, text_of
from clusterkit.core.values.exceptions.classes import builtin_base, describe, group_fields, make, stand_in
from clusterkit.core.values.exceptions.tags import add_tags, pack_typed, remove_tags, unpack_typed
from clusterkit.core.values.loaded_classes import all_classes, exception_at, find_class, home_of
from clusterkit.core.values.payload import decode, encode
from clusterkit.jobs.running.step_remains import Remains, pack_remains, unpack_remains
from clusterkit.jobs.running.step_results import pack_by_class, unpack_by_class

_MAX_SIZE = 256 << 10  # bytes of values
_MAX_TEXT = 4_000  # characters
_MAX_PARTS, _MAX_DEPTH = 200, 5  # exceptions in groups and causes
_MAX_NAMESAKES = 200  # classes
_OF_GROUPS = frozenset(vars(BaseExceptionGroup))  # names of attributes
_CONTEXT = vars(BaseException)["__context__"]


def chain_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, and all that it leads to through causes, contexts and groups."""
    seen, pending = set[int](), [error]
    while pending:
        if id(error := pending.pop()) not in seen:
            seen.add(id(error))
            yield error
            pending += (other for other in (cause_of(error), _CONTEXT.__get__(error)) if other is not None)
            pending += _parts_of(error)


def leaves_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception itself, or for a group all exceptions in it that are not groups."""
    pending = [error]
    while pending:
        error = pending.pop()
        pending += _parts_of(error)
        if not _parts_of(error):
            yield error


def was_lost_from(rebuilt: BaseException, missing: AttributeError) -> bool:
    """Return whether an `AttributeError` is about a part that was left out when ``rebuilt`` was stored."""
    if not isinstance(missing.obj, Remains):
        return False
    values = [value for error in chain_of(rebuilt) for value in (*args_of(error), *state_of(error).values())]
    values += [part for value in values if isinstance(value, Remains) for part in vars(value).values()]
    return any(value is missing.obj for value in values)


def _parts_of(error: BaseException) -> tuple[BaseException, ...]:
    return tuple(group_fields(error).get("exceptions", ()))


def summary_of(error: BaseException) -> str:
    """Describe an exception in one short line."""
    return _storable(f"{name_of(error)}: {text_of(error)}".removesuffix(": "))[:500]


def _storable(text: str) -> str:
    return text[:_MAX_TEXT].encode(errors="replace").decode()


# -- storing


class Packer:
    """Packs one exception into about ``limit`` bytes at most, whatever its class does."""

    def __init__(self, limit: int) -> None:
        self.lost: list[str] = []
        """The arguments and attributes of the exception, or of those in its group, that were not kept whole."""
        self._room = min(limit // 2, _MAX_SIZE)
        self._parts = _MAX_PARTS

    def pack(self, error: BaseException) -> bytes:
        """Return ``error`` as the bytes that are stored for a failed step."""
        return encode(self._fields(error, 0, self.lost))

    def _fields(self, error: BaseException, depth: int, lost: list[str]) -> dict[str, Any]:
        described = describe(error)
        fields: dict[str, Any] = {"classes": described.lineage(), "text": _storable(described.text)}
        fields |= {"args": [], "attributes": {}}
        self._parts -= 1
        self._room -= len(encode(fields))
        with suppress(Exception):
            fields["notes"] = [*map(_storable, described.notes[:4])]
            parts, args = described.members, described.arguments()
            state = {name: value for name, value in described.attributes.items() if not (parts and name in _OF_GROUPS)}
            cut: list[str] = []
            fields["attributes"] = {name: self._value(error, value, name, cut) for name, value in state.items()}
            fields["args"] = [self._value(error, value, f"args[{at}]", cut) for at, value in enumerate(args)]

            # The second form gets the room that is left. A value that was packed by its class needs none.
            first_forms = fields["attributes"] | {f"args[{at}]": packed for at, packed in enumerate(fields["args"])}
            for name, packed in pack_typed(described).items():
                if first_forms.get(name, ["typed"])[0] != "typed" and len(name) + len(packed) <= self._room:
                    self._room -= len(name) + len(packed)
                    fields.setdefault("typed", {})[name] = packed
            lost += [name for name in cut if name not in (*lost, *fields.get("typed", ()))]

            if depth < _MAX_DEPTH:
                first = {type(part): part for part in reversed(parts)}  # each class counts for `except*`
                kept = (p for p in parts if first[type(p)] is p or (self._parts > 0 and self._room > 0))
                fields["parts"] = [self._fields(part, depth + 1, lost) for part in kept]
                if isinstance(cause := cause_of(error), Exception) and self._room > 0:
                    fields["cause"] = self._fields(cause, depth + 1, [])
        return fields

    def _value(self, error: BaseException, value: Any, name: str, lost: list[str]) -> list[Any]:
        is_special = isinstance(value, Enum) or (isinstance(value, tuple) and type(value) is not tuple)
        for pack in (_typed, _tagged) if is_special else (_tagged, _typed):
            with suppress(Exception):
                if (size := len(encode([packed := pack(value)]))) <= self._room:
                    self._room -= size
                    return packed
        lost.append(name)
        if isinstance(value, (str, bytes)):
            return _tagged(value[: _MAX_TEXT if self._room > 0 else 80])
        packed = pack_remains(value, error)
        if (size := len(encode(packed))) > self._room:
            return packed[:3]  # without headers
        self._room -= size
        return packed


def _tagged(value: Any) -> list[Any]:
    return ["tagged", add_tags(value)]


def _typed(value: Any) -> list[Any]:
    return ["typed", *pack_by_class(value), type(value).__qualname__]


# -- rebuilding


def unpack_failure(packed: bytes) -> Exception:
    """Rebuild an exception."""
    return _rebuild(decode(packed))


def _rebuild(fields: dict[str, Any]) -> Exception:
    args, text = [*map(_unpack_value, fields["args"])], fields["text"]
    state = {name: _unpack_value(value) for name, value in fields["attributes"].items()}
    unpack_typed(fields.get("typed", {}), args, state)
    if parts := fields.get("parts"):
        args = [args[0], [*map(_rebuild, parts)]]
    error = Exception(text)
    for start in range(len(fields["classes"])):  # the next base stands in for a class that cannot be instantiated
        with suppress(Exception):
            kind = _class_for(fields["classes"][start:])
            error = make(kind, args, state, bare=builtin_base(kind) is not OSError and not parts)
            if _storable(text_of(error)) != text:
                with suppress(Exception):
                    kind = stand_in(kind.__module__, kind.__qualname__, [kind], lambda _: text)
                    error = make(kind, args, state, bare=True)
            break
    for note in fields.get("notes", ()):
        add_note(error, note)
    if "cause" in fields:
        set_cause(error, _rebuild(fields["cause"]))
    return error


def _unpack_value(packed: list[Any]) -> Any:
    with suppress(Exception):  # its class is not loaded, or has changed
        if packed[0] == "tagged":
            return remove_tags(packed[1])
        if packed[0] == "typed":
            return unpack_by_class(packed[1], packed[2])
        return unpack_remains(packed)
    return Remains(packed[-1] if packed[0] == "typed" else "stored", {})


def _class_for(names: list[str]) -> Any:
    """Return the class of a stored exception, given its name and then the names of its bases.

    If that class is not loaded, return a stand-in that derives from the bases that are.
    """
    if (kind := exception_at(names[0])) is not None:
        return kind
    lineage = [name.partition(":")[2] for name in names]
    home = names[0].replace(":", ".")
    if "<locals>" not in home and (moved := find_class(home, lambda other: _lineage_of(other) == lineage)):
        return moved
    loaded = [other for other in all_classes(Exception) if other.__qualname__ in lineage]
    namesakes = [  # several have one name if the function that defines them has run more than once
        [other for other in loaded if home_of(other, ":") == name][-_MAX_NAMESAKES:] for name in names
    ]
    if len(namesakes[0]) == 1:
        return namesakes[0][0]
    found = [other for classes in namesakes for other in classes]
    inherited = {base for other in found for base in other.__mro__[1:]}
    module, _, name = names[0].partition(":")
    return stand_in(module, name, [other for other in found if other not in inherited])


def _lineage_of(kind: type) -> list[str]:
    return [base.__qualname__ for base in kind.__mro__ if issubclass(base, Exception)]
