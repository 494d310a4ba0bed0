"""The part that a stored exception keeps of an object that cannot be stored, such as an HTTP response.

Only the object's public numbers and flags are kept, because its strings may hold secrets. A response also keeps its
headers, which say when to ask again, except those whose names suggest a credential. The headers of a request are never
kept.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from clusterkit.core.values.exceptions.tags import add_tags, remove_tags

_SECRET = re.compile("auth|cookie|credential|csrf|jwt|key|location|pass|secret|session|signature|token|xsrf")
_RATE_LIMIT = re.compile("rate-?limit")  # as in x-ratelimit-reset-tokens
_MAX_HEADERS = 8_000  # characters of all values


class Remains:
    """What is left of an object that was an argument or attribute of a stored exception."""

    def __init__(self, kind: str, attributes: dict[str, Any]) -> None:
        vars(self).update(attributes)
        self._kind = kind

    def __repr__(self) -> str:
        return f"<{self._kind}>"

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the exception of a step was stored without {name!r} of its {vars(self).get('_kind')} object: catch it"
            " inside the step, and return or raise what the job needs",
            obj=self,
        )


class StoredHeaders(Remains, Mapping[str, Any]):
    """The headers of a response, whose names ignore case. A value of None stands for a header that was not stored.

    Unless it ``is_mapping``, it returns None for a missing name, as the `email.message.Message` of urllib does.
    """

    def __init__(self, values: dict[str, str | None], is_mapping: bool) -> None:
        super().__init__("headers", {})
        self._values = {name.lower(): value for name, value in values.items()}
        self._names = [name for name, value in values.items() if value is not None]
        self._is_mapping = is_mapping

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and name.lower() in self._values

    def __getitem__(self, name: str) -> Any:
        if self._is_mapping and name not in self:
            raise KeyError(name)
        return self.get(name)

    def get(self, name: str, /, default: Any = None) -> Any:
        """Return a header, or ``default`` if the response did not have it."""
        value = self._values.get(name.lower(), default)
        return self.__getattr__(name) if value is None and name in self else value

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def pack_remains(value: Any, error: BaseException) -> list[Any]:
    """Return the stored form of ``value``, which is an argument or attribute of the exception ``error``.

    The result is a list. Its optional fourth element holds HTTP headers.
    """
    numbers = {}
    with suppress(Exception):
        public = ((key, part) for key, part in vars(value).items() if key.isidentifier() and key[0] != "_")
        numbers = {key: add_tags(part) for key, part in public if part is None or isinstance(part, (int, float))}
    packed = ["remains", type(value).__qualname__, numbers]
    with suppress(Exception):
        if _headers_of(error) is value:
            packed.append({"is": _pack_headers(value)})
        elif (headers := _headers_of(value)) is not None:
            packed.append({"has": _pack_headers(headers)})
    return packed


def _headers_of(response: Any) -> Any:
    """Return the headers of an object that has a status. In urllib and aiohttp that is the exception itself."""
    with suppress(Exception):
        if any(isinstance(getattr(response, name, None), int) for name in ("status_code", "status", "code")):
            return response.headers
    return None


def _pack_headers(headers: Any) -> list[Any]:
    values: dict[str, str | None] = {}
    room = _MAX_HEADERS
    for name in map(str, headers):
        value = str(headers[name]).encode(errors="replace").decode()
        is_secret = _SECRET.search(name.lower()) and not _RATE_LIMIT.search(name.lower())
        is_kept = not is_secret and len(value) <= room
        room -= len(value) * is_kept
        values[name.encode(errors="replace").decode()] = value if is_kept else None
    return [values, isinstance(headers, Mapping)]


def unpack_remains(packed: list[Any]) -> Remains:
    """Reverse `pack_remains`."""
    attributes = {name: remove_tags(number) for name, number in packed[2].items()}
    headers = packed[3] if len(packed) > 3 else {}
    if "is" in headers:
        return StoredHeaders(*headers["is"])
    if "has" in headers:
        attributes["headers"] = StoredHeaders(*headers["has"])
    return Remains(packed[1], attributes)
