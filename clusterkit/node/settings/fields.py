"""Build a node's `Config` from a TOML file, the environment, and options or arguments.

No field is named here: a field's annotation determines how its value is parsed, and `Config` validates the result. The
field ``call_timeout`` is ``call-timeout`` in the file and CLUSTERKIT_CALL_TIMEOUT in the environment. A field that
holds a dataclass is a table in the file, such as ``[timers]``, and has one variable per inner field, such as
CLUSTERKIT_TIMERS_PROBE_INTERVAL. A string instead of the table selects a profile, which is a class method:
``timers = "wan"``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin, get_type_hints

from clusterkit.base.text import REMEDY
from clusterkit.base.toml_text import parse_toml
from clusterkit.base.units import parse_duration, parse_size
from clusterkit.config import Config
from clusterkit.errors import ConfigError
from clusterkit.node.settings.mistakes import check_text

_MAX_SIZE = 1 << 20  # of the file, in bytes
_FREE_TEXT = ("voters", "zone", "etcd_user")  # the other fields refuse stray characters, or are secrets
_BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)
_NONE = ("none", "never", "off")


class SettingsFile(NamedTuple):
    """The fields of `Config` that a file sets, under the names that the file uses."""

    origin: str
    """The option or variable that names the file, and its path."""
    values: Mapping[str, Any]


def read_file(path: str | Path, source: str) -> dict[str, Any]:
    """Read the TOML file that the option or variable ``source`` names. Raises `ConfigError`."""
    try:
        with Path(path).open("rb") as opened:
            text = opened.read(_MAX_SIZE + 1)
        if len(text) <= _MAX_SIZE:
            return parse_toml(text)
    except OSError as error:
        raise ConfigError(f"cannot read {source} {path}: {error.strerror or error}") from error
    except ValueError as error:
        raise ConfigError(f'{source} {path} is not TOML: {error}{REMEDY}for example: ring = "demo"') from error
    raise ConfigError(f"{source} {path} is too large: the limit for a file of settings is {_MAX_SIZE:,} bytes")


def _fields_of(cls: Any) -> dict[str, tuple[Any, ...]]:
    """Return the fields of a dataclass, each with the types that it accepts."""
    hints = get_type_hints(cls)
    return {field.name: _alternatives(hints[field.name]) for field in fields(cls)}


def _alternatives(hint: Any) -> tuple[Any, ...]:
    return tuple(
        get_origin(option) or option
        for option in (get_args(hint) if get_origin(hint) in (Union, UnionType) else [hint])
    )


FIELDS = _fields_of(Config)


def _table_of(types: tuple[Any, ...]) -> Any:
    """Return the dataclass among some types, or None."""
    return next(filter(is_dataclass, types), None)


_INNER = [f"{name}.{field}" for name, types in FIELDS.items() if (cls := _table_of(types)) for field in _fields_of(cls)]
VARIABLES = {name: f"CLUSTERKIT_{name.replace('.', '_').upper()}" for name in (*FIELDS, *_INNER)}
"""The variable of each field, by the name of the field: ``call_timeout`` or ``timers.probe_interval``."""


def variables_of(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of `VARIABLES` whose variable is set."""
    return {name: variable for name, variable in VARIABLES.items() if environ.get(variable, "").strip()}


def read_config(
    file: SettingsFile | None,
    environ: Mapping[str, str],
    options: Mapping[str, Any],
    *,
    base: Config,
    defaults: Mapping[str, Any],
) -> Config:
    """Combine the settings. Raises `ConfigError`, which names the origin of the value.

    The fields that are set in ``base`` win, followed by ``options``, the variables, the file and ``defaults``.
    """
    # Collect the values. A later source replaces an earlier one.
    given: dict[str, tuple[Any, str]] = {}  # the value and its origin, by the name of the field
    if file is not None:
        for name, value in _flattened(file.values).items():
            given[name.replace("-", "_")] = value, f"{name} in {file.origin}"
    given |= {name: (environ[variable].strip(), variable) for name, variable in variables_of(environ).items()}
    given |= {name: (value, f"--{name.replace('_', '-')}") for name, value in options.items()}
    given = {name: found for name, found in given.items() if not _is_overridden(name.partition(".")[0], base)}

    # Convert each value to the type of its field. The inner fields of a table, such as `timers`, are kept together.
    values: dict[str, Any] = {}
    tables: dict[str, dict[str, Any]] = {}
    for name, (value, origin) in given.items():
        if name in _FREE_TEXT and origin == VARIABLES[name]:
            check_text(origin, value)
        outer, _, inner = name.partition(".")
        try:
            if inner:
                tables.setdefault(outer, {})[inner] = _read(value, _inner_types(outer, inner))
            else:
                values[name] = _read(value, FIELDS[name])
        except ValueError as error:
            raise ConfigError(f"{origin}: {error}") from error

    # Let `Config` check the result. Its error names fields, so add where the values of those fields came from.
    try:
        values |= {name: _filled(name, values.get(name), table) for name, table in tables.items()}
        return base.with_values(values, defaults) if values or defaults else base
    except ConfigError as error:
        origins = [origin for name, (_, origin) in given.items() if name.rpartition(".")[2] in str(error)]
        remedy = f"{REMEDY}check {' and '.join(origins)}" if origins else ""
        raise ConfigError(f"{error}{remedy}") from error.__cause__


def _is_overridden(name: str, base: Config) -> bool:
    """Return whether the program's own `Config`, ``base``, overrides outside values for the field ``name``.

    It does if it sets that field. It also does if it chooses the other lock backend: ``etcd`` overrides ``voters``, and
    ``voters`` overrides all etcd fields.
    """
    return base.is_set(name) or bool(base.etcd if name == "voters" else name.startswith("etcd") and base.voters)


def _flattened(values: Mapping[str, Any]) -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for name, value in values.items():
        flat |= {f"{name}.{key}": item for key, item in value.items()} if isinstance(value, dict) else {name: value}
    return flat


def _inner_types(outer: str, inner: str) -> tuple[Any, ...]:
    if (cls := _table_of(FIELDS[outer])) is None:
        raise ValueError(f"{outer} is a single value, not a table")
    known = _fields_of(cls)
    if inner not in known:
        raise ValueError(f"unknown setting; {outer} has {', '.join(name.replace('_', '-') for name in known)}")
    return known[inner]


def _filled(name: str, base: Any, table: Mapping[str, Any]) -> Any:
    """Return the dataclass instance for the `Config` field ``name``, with the inner fields that ``table`` sets.

    ``base`` is the value that was given for the field as a whole, or None. An instance of the dataclass, such as a
    profile, supplies the other inner fields. A value of another type becomes the first argument of the dataclass.
    """
    cls = _table_of(FIELDS[name])
    try:
        return replace(base, **table) if isinstance(base, cls) else cls(*([] if base is None else [base]), **table)
    except TypeError as error:
        raise ConfigError(f"{name} is incomplete or invalid: {error}") from error


def _read(value: Any, types: tuple[Any, ...]) -> Any:
    """Convert a string to one of the types of a field. Other values stay as they are. Raises `ValueError`."""
    if not isinstance(value, str):
        return tuple(value) if isinstance(value, list) else value
    word = value.strip().lower()
    if Sequence in types and ("," in value or str not in types):
        return tuple(item for part in value.split(",") if (item := part.strip()))
    if str in types:
        return value
    if bool in types and word != "none":  # "off" is False, even if the field may be None
        return _BOOLEANS.get(word, value)
    if NoneType in types and word in _NONE:
        return None
    if float in types or int in types:
        return _read_number(value, is_whole=float not in types)
    if (cls := _table_of(types)) is not None:
        return _profile(cls, word)
    return value


def _read_number(text: str, *, is_whole: bool) -> float:
    try:
        return parse_size(text) if is_whole else parse_duration(text)
    except ValueError:
        expected = (
            "a whole number, or a size such as 64MB" if is_whole else "a number, or a duration such as 500ms or 1h"
        )
        raise ValueError(f"{text!r} is not {expected}") from None


def _profile(cls: Any, name: str) -> Any:
    profiles = {"default": cls} | {
        attribute: getattr(cls, attribute) for attribute, member in vars(cls).items() if isinstance(member, classmethod)
    }
    if name not in profiles:
        raise ValueError(f"{name!r} is not a profile: write {' or '.join(profiles)}, or set single fields")
    return profiles[name]()
