"""Read TOML files in the encodings that editors commonly save them in."""

import json
from typing import Any

_MAX_DEPTH = 100
_TOO_DEEP = f"it is nested too deeply: the limit is {_MAX_DEPTH} levels"


def parse_toml(text: bytes) -> dict[str, Any]:
    r"""Read TOML in UTF-8 or UTF-16, with or without a byte-order mark. Raises a descriptive `ValueError`.

    >>> parse_toml(b"\xef\xbb\xbfport = 1"), parse_toml("\ufeffport = 1".encode("utf-16-le"))
    ({'port': 1}, {'port': 1})
    """
    import tomllib  # noqa: PLC0415 - most commands read no file

    try:
        tables = tomllib.loads(text.decode(json.detect_encoding(text) if len(text) > 2 else "utf-8"))
    except UnicodeDecodeError as error:
        line = text.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has characters in another encoding: save the file as UTF-8") from error
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    _check_depth(tables, 0)
    return tables


def _check_depth(value: object, depth: int) -> None:
    """Refuse a value that is too deep to show in an error. The parser accepts dotted keys of any depth."""
    if depth > _MAX_DEPTH:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, dict | list):
        for part in value.values() if isinstance(value, dict) else value:
            _check_depth(part, depth + 1)
