"""System checks: sessions that may be lost, caches without a limit, relative paths, aliases, and ignored settings.

All ids begin with W, also those of errors, because projects list them in ``SILENCED_SYSTEM_CHECKS``.
"""

import logging
import os
import re
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks

from clusterkit.base.introspection.frames import running_modules
from clusterkit.contrib.django.celery_settings import check_celery_settings
from clusterkit.contrib.django.project import EXAMPLE
from clusterkit.errors import ConfigError
from clusterkit.jobs.model.queues import is_queue_name
from clusterkit.services.store.sql.django_alias import folder_of_tests, is_alias
from clusterkit.services.store.sql.url import is_memory, parse_url
from clusterkit.sync.django_settings import configured_backends, project_settings
from clusterkit.sync.group_settings import Settings

logger = logging.getLogger("clusterkit.contrib")

_RELATIVE_URL = re.compile(r"sqlite3?(?:\+\w+)?:///(?!/|%2F|:memory:)(.+)", re.IGNORECASE)
_OWN_KEYS = ("group", "modules", "all_jobs", "queues", "task_defaults", "task_always_eager", "task_eager_propagates")


def check_sessions(**_: Any) -> list[Any]:
    """Warn if the sessions are only in a clusterkit cache, and that is disposable or only in memory."""
    cache = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {})
    is_ours = cache.get("BACKEND", "").startswith("clusterkit.")
    if not is_ours or settings.SESSION_ENGINE != "django.contrib.sessions.backends.cache":
        return []
    if (cache.get("OPTIONS") or {}).get("disposable") is True:
        problem = "Sessions are kept only in a disposable cache, so an eviction or a crash logs users out."
        hint = "Let SESSION_CACHE_ALIAS name a cache without 'disposable', or use the session engine cached_db."
        return [checks.Warning(problem, hint, id="clusterkit.W001")]
    stored = {name: os.environ.get(f"CLUSTERKIT_{name.upper()}", "").strip() for name in ("database", "state_dir")}
    for backend in configured_backends():
        if backend.group == cache.get("LOCATION"):
            stored |= {name: backend.options[name] for name in stored if backend.options.get(name) is not None}
    problem = "Sessions are kept only in the workers' memory, so a restart or --max-requests logs everybody out."
    example = 'f"sqlite:///{BASE_DIR}/cache.db"'
    hint = f"Add a 'database' to the OPTIONS of the cache {settings.SESSION_CACHE_ALIAS!r}, such as {example}."
    return (
        []
        if any(value and not is_memory(value) for value in stored.values())
        else [checks.Warning(problem, hint, id="clusterkit.W001")]
    )


def check_limits(**_: Any) -> list[Any]:
    """Refuse caches whose only limit is Django's ``MAX_ENTRIES``."""
    found = []
    for alias, cache in settings.CACHES.items():
        options = cache.get("OPTIONS") or {}
        is_limited = options.get("max_size") is not None or options.get("disposable") is True
        is_counted = "MAX_ENTRIES" in options or "max_entries" in cache
        if cache.get("BACKEND", "").startswith("clusterkit.") and is_counted and not is_limited:
            problem = (
                f"MAX_ENTRIES has no effect on the cache {alias!r}, which can grow until the disk or memory is full."
            )
            hint = "Add 'max_size' in bytes, or 'disposable': True, to its OPTIONS. For sessions, remove MAX_ENTRIES."
            found.append(checks.Error(problem, hint, id="clusterkit.W004"))
    return found


def check_paths(**_: Any) -> list[Any]:
    """Refuse a database or a state directory whose place depends on the working directory."""
    paths: dict[tuple[str, str], str] = {}  # the way to write it, by the setting and its value
    given = [backend.options for backend in configured_backends() if backend.path.startswith("clusterkit.")]
    for options in given:
        if isinstance(url := options.get("database"), str) and (match := _RELATIVE_URL.fullmatch(url.strip())):
            paths["database", url] = f'f"sqlite:///{{BASE_DIR}}/{match[1]}"'
        folder = options.get("state_dir")
        if isinstance(folder, (str, os.PathLike)) and folder and not Path(folder).is_absolute():
            paths["state_dir", os.fspath(folder)] = f'BASE_DIR / "{folder}"'
    return [
        checks.Error(
            f"clusterkit's {name} {value!r} is a relative path. When cron or a script runs manage.py from another folder,"
            " it opens other storage, and the jobs that it enqueues never run.",
            f"Write {better}, or the absolute path at which the data is now.",
            id="clusterkit.W002",
        )
        for (name, value), better in paths.items()
    ]


def problems_of_setting(*, only_invalid: bool = False) -> list[str]:
    """Return a message for each mistake in the setting ``CLUSTERKIT``.

    With ``only_invalid``, report only invalid values, and not entries that are merely unused.
    """
    given, problems = project_settings(), []
    if not isinstance(given.get("all_jobs", False), bool):
        problems.append("CLUSTERKIT['all_jobs'] must be True or False")
    modules = given.get("modules", [])
    if not isinstance(modules, (list, tuple)) or not all(isinstance(name, str) and name for name in modules):
        problems.append("CLUSTERKIT['modules'] must be a list of the names of modules, such as ['shop.mail']")
    queues = given.get("queues", [])
    if not isinstance(queues, (list, tuple)) or not all(map(is_queue_name, queues)):
        problems.append("CLUSTERKIT['queues'] must be a list of the names of queues, such as ['urgent']")
    if only_invalid:
        return problems
    if any(backend.options is given for backend in list(configured_backends())[1:]):
        return problems  # it also serves as the options of a back end, which checks them
    known = [*_OWN_KEYS, *Settings.__annotations__]
    problems += [f"CLUSTERKIT[{key!r}] is not used: it takes {', '.join(known)}" for key in given if key not in known]
    is_forgotten = not given and not any(backend.path.startswith("clusterkit.") for backend in configured_backends())
    if is_forgotten and hasattr(settings, "CLUSTERKIT"):
        problems.append(f"CLUSTERKIT is not used, because it names no group: write {EXAMPLE}")
    return problems


def check_setting(**_: Any) -> list[Any]:
    """Warn about mistakes in the setting ``CLUSTERKIT``."""
    return [checks.Warning(f"{problem}.", id="clusterkit.W003") for problem in problems_of_setting()]


def _aliases() -> set[str]:
    given = [backend.options.get("database") for backend in configured_backends()]
    return {str(value).strip() for value in (*given, os.environ.get("CLUSTERKIT_DATABASE")) if is_alias(value)}


def check_aliases(**_: Any) -> list[Any]:
    """Warn about a ``database`` that names an alias which clusterkit cannot use."""
    found = []
    for alias in sorted(_aliases()):
        try:
            parse_url(alias)
        except ConfigError as error:
            found.append(checks.Warning(f"clusterkit cannot use its database: {error}.", id="clusterkit.W005"))
    return found


if _aliases():
    folder_of_tests()  # now, so that all processes which a test run starts inherit it
checks.register(check_sessions, checks.Tags.caches)
checks.register(check_limits, checks.Tags.caches)
if apps.ready:  # the package is not in INSTALLED_APPS, so Django has chosen its checks before it imported this one
    for _message in (*check_sessions(), *check_limits(), *check_paths(), *check_setting()):
        if _message.is_silenced():
            continue
        # A server runs no checks. It imports a back end in a request, long after its start has seemed to succeed.
        if _message.is_serious() and "django.core.checks.registry" in running_modules():
            raise ConfigError(str(_message).removeprefix("?: "))
        logger.warning("%s", _message)
else:
    checks.register(check_paths)
    checks.register(check_setting)
    checks.register(check_aliases)
    checks.register(check_celery_settings)
