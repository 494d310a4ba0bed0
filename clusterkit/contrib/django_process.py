"""The Django process that the back ends run in. It joins its groups when it handles a request."""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from django.core.signals import request_finished, request_started, setting_changed
from django.urls import get_urlconf

from clusterkit.contrib.access import Access, Role, Serving
from clusterkit.errors import ConfigError
from clusterkit.runtime import machine_time
from clusterkit.sync.django_settings import configured_backends
from clusterkit.sync.servers import runs_web_server

logger = logging.getLogger("clusterkit.contrib")

_REREAD = 1.0  # seconds after which the settings are read again

_serving = Serving()
_joining: dict[tuple[str, Role | None], Access | None] = {}  # by group and role; None if the settings are invalid
_accesses: list[tuple[str, dict[str, Any], Access]] = []


def django_access(
    group: str, role: Role | None, settings: Mapping[str, Any], *, may_block_loop: bool = False
) -> Access:
    """Return an `Access` for a Django back end. The process becomes a member when it handles a request."""
    return Access(group, role, runs_web_server, _serving, may_block_loop=may_block_loop, **settings)


def shared_access(group: str, options: dict[str, Any]) -> Access:
    """Return one access for equal ``options``, because Django makes a back end for each thread and ASGI request."""
    for known_group, known_options, access in _accesses:
        if (known_group, known_options) == (group, options):
            return access
    settings = dict(options)
    access = django_access(group, settings.pop("role", None), settings, may_block_loop=True)
    _accesses.append((group, options, access))
    return access


def _join_groups(**_: Any) -> None:
    """Begin to join the groups in the settings, so that this worker holds its share of the data even if it uses none."""
    for access in _groups(machine_time() // _REREAD):
        access.join_soon()


@lru_cache(1)
def _groups(_period: float) -> list[Access]:
    """Return an `Access` for each group in the settings.

    The result is cached until ``_period`` changes, because reading the settings costs a twentieth of a quick request.
    """
    accesses = {}
    for path, group, role in [(path, group, options.get("role")) for path, group, options in configured_backends()]:
        if path.startswith("clusterkit.contrib.") and isinstance(group, str):
            key = group, role
            if key not in _joining:
                try:
                    _joining[key] = django_access(*key, {})
                except ConfigError as error:  # the requests that use the back end raise it
                    logger.warning("this worker cannot join the group %r: %s", group, error)
                    _joining[key] = None
            if (access := _joining[key]) is not None:
                accesses[key] = access
    return [*accesses.values()]


for _signal in (request_started, request_finished):
    _signal.connect(_serving.begin)
    _signal.connect(_join_groups)
setting_changed.connect(lambda **_: _groups.cache_clear(), weak=False)
if get_urlconf() is not None:  # Django sets it for each request, so this module is being imported in the middle of one
    _serving.begin()
