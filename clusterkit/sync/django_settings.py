"""``CLUSTERKIT``, and the caches, channel layers and task back ends in a Django project's settings. It imports no Django.

Django creates each back end on first use. The node's settings must not depend on which back end comes first, so every
user of a group reads the options of all its back ends.
"""

import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from clusterkit.errors import ConfigError
from clusterkit.node.settings.mistakes import meant_by

_OF_NODE = ("database", "state_dir", "cookie", "seeds", "listen", "advertise", "tls", "config")


class Backend(NamedTuple):
    """``CLUSTERKIT``, or one entry of ``CACHES``, ``CHANNEL_LAYERS`` or ``TASKS``."""

    path: str
    group: object
    options: Mapping[str, Any]


def project_settings() -> Mapping[str, Any]:
    """Return the setting ``CLUSTERKIT``, or ``{}``. Without a ``group`` it counts as an unrelated project constant."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    found = getattr(settings, "CLUSTERKIT", None) if settings is not None and settings.configured else None
    return found if isinstance(found, Mapping) and "group" in found else {}


def configured_backends() -> Iterator[Backend]:
    """Yield the back ends of this process's Django project, if its settings have been loaded."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return
    if own := project_settings():
        yield Backend("clusterkit.sync.Node", own["group"], own)
    for cache in settings.CACHES.values():
        yield Backend(cache.get("BACKEND", ""), cache.get("LOCATION"), cache.get("OPTIONS") or {})
    for setting, key in (("CHANNEL_LAYERS", "CONFIG"), ("TASKS", "OPTIONS")):
        for entry in getattr(settings, setting, {}).values():
            options = entry.get(key) or {}
            yield Backend(entry.get("BACKEND", ""), options.get("group"), options)


def options_of(group: str) -> list[Mapping[str, Any]]:
    """Return the options of each of a group's back ends.

    Raises `ConfigError` if an ``encryption`` option asks for encryption, because that option would be ignored here,
    and for a misspelt setting of the node in ``CLUSTERKIT``, which no back end checks.
    """
    found = [backend.options for backend in configured_backends() if backend.group == group]
    for options in found:
        if (value := options.get("encryption")) in ("preferred", "required"):
            raise ConfigError(f"Django's settings take no 'encryption': write 'config': Config(encryption={value!r})")
    for key in project_settings():
        meant = meant_by(str(key), _OF_NODE)
        if meant and meant not in project_settings() and project_settings()["group"] == group:
            raise ConfigError(f"CLUSTERKIT[{key!r}] is no setting, and would be ignored: rename it to {meant!r}")
    return found
