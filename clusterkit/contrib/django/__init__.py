"""Back ends for Django's cache and for its Tasks framework, and the application that goes into ``INSTALLED_APPS``.

Read `cache`, `task_backend` and `project` first. The management command ``clusterkit_worker`` runs tasks and jobs.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from clusterkit.contrib.django import checks as checks
from clusterkit.contrib.django.cache import Cache
from clusterkit.contrib.django.project import get_node

if TYPE_CHECKING:
    from clusterkit.contrib.django.task_backend import TaskBackend as TaskBackend

__all__ = ["Cache", "get_node"]


def __getattr__(name: str) -> Any:
    """Import `TaskBackend` on first use, because it needs Django 6."""
    if name != "TaskBackend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.task_backend").TaskBackend
