"""Digests of a call's arguments, with which a later run notices that a stored step was other work.

Digests are stored, so the text behind them must never change. It is the same in every process: it has no module names
and no addresses, and does not depend on the order of a set or a dict. Only data counts. Any other object, such as a
client, has a state that may rightly differ between runs, so all such objects are alike.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from numbers import Number
from pathlib import PurePath
from types import FunctionType, MethodType
from typing import Any
from uuid import UUID  # noqa: TID251 - only the class

from clusterkit.core.values.stored import field_names
from clusterkit.jobs.declaring.control import FailJob
from clusterkit.jobs.model.history import Step
from clusterkit.jobs.running.same_call import Work

_SHORT, _PIECE = 60, 1 << 20  # characters; a hash is longer than a short text
_NUMBERS = frozenset({type(None), bool, int, float})
_WITH_TEXT = (
    str,
    Enum,
    Number,
    date,
    time,
    timedelta,
    UUID,
    PurePath,
    IPv4Address,
    IPv6Address,
    IPv4Network,
    IPv6Network,
)
_OTHER = "?"
_REMEDY = "retry the job with --accept-arguments to continue with the stored steps as they are"


def arguments_of(work: Work) -> list[Any]:
    """Return the arguments of a call. They include the object of a method, and the variables that a lambda uses."""
    arguments = [*work.args, *(work.kwargs[name] for name in sorted(work.kwargs))]
    if isinstance(work.target, MethodType):
        arguments.append(work.target.__self__)
    elif isinstance(work.target, FunctionType) and work.target.__name__ == "<lambda>":
        arguments += work.target.__defaults__ or ()
        with suppress(ValueError):  # a variable has no value yet
            arguments += [cell.cell_contents for cell in work.target.__closure__ or ()]
    return arguments


def digests_of(arguments: Iterable[Any]) -> str:
    """Return a short digest of each argument in its present state, separated by spaces."""
    return " ".join(map(_digest, arguments))


def check_same(stored: Step, step: Step) -> None:
    """Raise `FailJob` if ``stored`` is of another kind than this run's ``step``, or has digests of other arguments."""
    if stored.kind != step.kind:
        raise FailJob(f"step {step.name!r} was stored by run.{stored.kind}, not by run.{step.kind}: rename it")
    if stored.arguments not in ("", step.arguments):
        raise FailJob(
            f"step {stored.name!r} was stored for other arguments than it has now. The object of a method and the"
            " variables of a lambda count too. Get whatever can change between runs, such as a query or the time, in a"
            f" step of its own, or inside the step. If this is the same work, {_REMEDY}"
        )


def repeat_changes(stored: Step, arguments: list[Any], unpack: Callable[[], Any]) -> None:
    """Change the arguments of a skipped step as its function has done, or raise `FailJob`.

    That is possible if the step has returned each changed argument, alone or in a tuple. ``unpack`` returns a new copy
    of its result.
    """
    for argument, before, after in zip(arguments, stored.arguments.split(), stored.changed.split(), strict=False):
        if before == after or _digest(argument) == after:
            continue

        result = unpack() if stored.result else None
        for part in (result, *result) if isinstance(result, (tuple, list)) else (result,):
            if _digest(part) == after:
                _overwrite(argument, part)
        if _digest(argument) != after:
            raise FailJob(
                f"step {stored.name!r} has changed an argument without returning it, and this run skips the step, so"
                f" the change is lost. Let the step return the argument. If the job can do without it, {_REMEDY}"
            )


def _overwrite(target: Any, source: Any) -> None:
    if isinstance(target, (list, deque, bytearray, dict, set)):
        target.clear()
        (target.update if isinstance(target, (dict, set)) else target.extend)(source)
    elif not isinstance(target, tuple):
        for name in field_names(type(target)):
            if _digest(value := getattr(source, name, None)) != _digest(getattr(target, name, None)):
                object.__setattr__(target, name, value)
        if isinstance(target, _loaded("pydantic.main", "BaseModel")):
            object.__setattr__(target, "__pydantic_extra__", source.model_extra)
            target.model_fields_set.update(source.model_fields_set)


def _digest(value: Any) -> str:
    try:
        return _hash(_text(value, {}))[:8]
    except Exception:  # noqa: BLE001 - the value contains itself, or reading a field has run the program's code
        return _hash(_OTHER)[:8]


def _hash(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()


def _text(value: Any, long: dict[int, tuple[Any, str]]) -> str:
    """Return a short text for a value. ``long`` has the values that were hashed for that, by their ids.

    So no large part is copied whole, or read again wherever it is repeated.
    """
    if (kind := type(value)) in _NUMBERS or (kind is str and len(value) <= _SHORT):
        return ascii(value)
    if id(value) not in long:
        if len(text := _describe(value, long)) <= _SHORT:
            return text
        long[id(value)] = value, _hash(text)
    return long[id(value)][1]


def _describe(value: Any, long: dict[int, tuple[Any, str]]) -> str:
    kind: Any = type(value)
    if issubclass(kind, dict):
        pairs = [f"{_text(key, long)}: {_text(part, long)}" for key, part in value.items()]
        return "{" + ", ".join(sorted(pairs)) + "}"
    if issubclass(kind, (list, tuple, deque)):
        is_flat = _NUMBERS.issuperset(map(type, value))
        return ascii([*value]) if is_flat else "[" + ", ".join([_text(part, long) for part in value]) + "]"
    if kind is str:
        return "".join([_hash(value[start : start + _PIECE]) for start in range(0, len(value), _PIECE)])

    # A row may be a dataclass too, but reading its fields could run queries.
    if hasattr(kind, "__mapper__"):
        return _text([kind.__name__, sys.modules["sqlalchemy"].inspect(value).identity], long)
    if issubclass(kind, _loaded("django.db.models", "Model")):
        return _text([kind.__name__, value.pk], long)

    # A field that has its default is left out, so that a deploy may add such a field.
    if defaults := _defaults_of(kind):
        texts = [(name, _text(getattr(value, name, None), long), default) for name, default in defaults]
        fields = [f"{name}={text}" for name, text, default in texts if text != default]
        if extra := getattr(value, "__pydantic_extra__", None):
            fields.append(_text(extra, long))
        return f"{kind.__name__}({', '.join(fields)})"

    if issubclass(kind, (set, frozenset)):
        return "{" + ", ".join(sorted([_text(part, long) for part in value])) + "}"
    if issubclass(kind, (bytes, bytearray)):
        return sha256(value).hexdigest()
    return ascii(str(value)) if issubclass(kind, (_WITH_TEXT, _loaded("pydantic.networks", "AnyUrl"))) else _OTHER


def _loaded(module: str, name: str) -> Any:
    """Return a class of a library for ``isinstance``, or an empty tuple if the program has not imported it."""
    return getattr(sys.modules.get(module), name, ())


@lru_cache(maxsize=1024)
def _defaults_of(kind: Any) -> list[tuple[str, str]]:
    """Return the sorted fields of a dataclass or a model, each with the text of its default."""
    fields = getattr(kind, "__dataclass_fields__", None) or getattr(kind, "__pydantic_fields__", {})
    return [
        (name, _text(field.default_factory() if field.default_factory in (list, dict, set) else field.default, {}))
        for name, field in sorted(fields.items())
    ]
