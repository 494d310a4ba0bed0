"""Parses etcd addresses. They may contain a password, so errors never quote an address verbatim."""

import re
from typing import NamedTuple
from urllib.parse import unquote

from clusterkit.errors import ConfigError

_SEPARATOR = re.compile(r"[,;\s]+(?=https?://)", re.IGNORECASE)
_URL = re.compile(
    r"(?P<scheme>https?://)(?:(?P<login>.*)@)?"
    r"(?P<place>(?:[\w.-]+|\[[0-9a-f:.]+\])(?::(?P<port>[0-9]{1,5}))?(?:/[\w./~%-]*)?)",
    re.IGNORECASE,
)


class EtcdUrls(NamedTuple):
    """The etcd endpoints without credentials, and the user and password that the addresses contained."""

    endpoints: tuple[str, ...]
    user: str = ""
    password: str = ""


def parse_etcd_urls(given: object) -> EtcdUrls:
    """Read a list of URLs, or a string of URLs separated by commas. Raises `ConfigError`.

    >>> parse_etcd_urls("http://app:p%40ss@one:2379, http://two:2379/")
    EtcdUrls(endpoints=('http://one:2379', 'http://two:2379'), user='app', password='p@ss')
    """
    endpoints, logins = [], set()
    for text in given if isinstance(given, (list, tuple)) else [given]:
        if not isinstance(text, str):
            raise _invalid("None" if text is None else f"of type {type(text).__name__}")
        for url in filter(None, _SEPARATOR.split(text.strip().rstrip(","))):
            found = _URL.fullmatch(url)
            if found is None or not 0 < int(found["port"] or 1) < 1 << 16:
                raise _invalid(repr(_masked(url)))
            endpoints.append(found["scheme"].lower() + found["place"].rstrip("/"))
            if found["login"]:
                user, _, password = found["login"].partition(":")
                logins.add((unquote(user), unquote(password)))
    if len(logins) > 1:
        raise ConfigError("the addresses in etcd have different users or passwords: all endpoints must use the same")
    return EtcdUrls(tuple(dict.fromkeys(endpoints)), *next(iter(logins), ()))


def _masked(url: str) -> str:
    """Hide every part of a malformed URL that could be a password."""
    url = re.sub(r"(?s)^(\w+://)?.*@", r"\1***@", url)
    return re.sub(r"(?s)(:(?!//|[0-9]{1,5}(?:[/,]|$))|\?).*", r"\1***", url)


def _invalid(shown: str) -> ConfigError:
    return ConfigError(
        f"etcd is {shown}: it must be an address, for example 'http://10.0.0.9:2379', or several separated by commas"
    )
