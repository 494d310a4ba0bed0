"""Checks of the Host and Origin of an HTTP request, for the dashboard and the scheduler. Header names are lowercase."""

from collections.abc import Collection, Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit


def host_name(host: str) -> str:
    """Return the lowercase name or address in ``HOST[:PORT]``, or an empty string if it is malformed."""
    try:
        return (urlsplit(f"//{host}").hostname or "").lower()
    except ValueError:
        return ""


def is_own_host(name: str, names: Collection[str]) -> bool:
    """Return whether a request's host name is one of ``names``, an IP address or localhost.

    The last two are always safe, because DNS rebinding needs a name that the attacker controls.
    """
    try:
        ip_address(name)
    except ValueError:
        return name == "localhost" or name in names
    return True


def is_own_origin(headers: Mapping[str, str], names: Collection[str] = ()) -> bool:
    """Return False for a cross-site request, which a browser identifies in one of two headers.

    The Origin must be the request's Host, including the port, or one of ``names`` with any port.
    """
    if headers.get("sec-fetch-site", "none") not in ("same-origin", "none"):
        return False
    if (origin := headers.get("origin")) is None:
        return True
    scheme, _, host = origin.lower().partition("://")
    name = host_name(host)
    return scheme in ("http", "https") and bool(name) and (host == headers.get("host", "").lower() or name in names)
