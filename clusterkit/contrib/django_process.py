"""The Django process that the cache and the channel layer run in: its settings, and whether it serves."""

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from django import conf
from django.core.signals import request_finished, request_started

from clusterkit.contrib.access import Access, Role, Serving
from clusterkit.errors import ConfigError
from clusterkit.sync.shared import Settings

_serving = Serving()
request_started.connect(_serving.begin)
request_finished.connect(_serving.begin)  # Django may import this module in the middle of the first request


def django_access(group: str, role: Role | None, settings: Mapping[str, Any]) -> Access:
    """Return the access of a back end that becomes a member when its process handles a request.

    Django creates each back end on first use, and the node must not depend on which one that is. So every back end passes on
    the node settings of all others in its group.
    """
    merged = dict(settings)
    for options in _options_in_project(group):
        for name in options.keys() & Settings.__annotations__.keys():
            if merged.setdefault(name, options[name]) != options[name]:
                raise ConfigError(f"CACHES and CHANNEL_LAYERS give the group {group!r} different values of {name!r}")
    return Access(group, role, _has_loaded_application, _serving, **merged)


def _options_in_project(group: str) -> Iterator[Mapping[str, Any]]:
    if not conf.settings.configured:
        return
    for cache in conf.settings.CACHES.values():
        if cache.get("BACKEND") == "clusterkit.contrib.django.Cache" and cache.get("LOCATION") == group:
            yield cache.get("OPTIONS", {})
    for layer in getattr(conf.settings, "CHANNEL_LAYERS", {}).values():
        options = layer.get("CONFIG", {})
        if layer.get("BACKEND") == "clusterkit.contrib.channels.ChannelLayer" and options.get("group") == group:
            yield options


def _has_loaded_application() -> bool:
    return "django.core.wsgi" in sys.modules or "django.core.asgi" in sys.modules
