"""Finds the ``@job`` functions of a Django project for its worker.

Rules:

- The jobs that each application's ``tasks`` module defines or imports always run, as do the jobs of the named modules.
- With ``all_jobs``, so do those in the modules of a ``tasks`` package, and in every other module that was imported.
- Without ``all_jobs``, those further jobs run only if ``--only`` names them, because a project may keep them for
  another worker. Unless the project has set ``all_jobs`` to False, the worker says what it leaves out.
"""

import pkgutil
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from inspect import getattr_static
from types import ModuleType
from typing import Any, NamedTuple

from django.apps import apps
from django.conf import settings
from django.utils.module_loading import module_has_submodule

from clusterkit.jobs.declaring.definition import JobType, job_type
from clusterkit.sync.worker import jobs_in, path_of

_REMEDY = 'To run them, add "all_jobs": True to the setting CLUSTERKIT or give --all-jobs; False hides this warning'


class FoundJobs(NamedTuple):
    """The jobs to run, the other jobs of this process, and the modules of ``tasks`` packages that were not imported."""

    jobs: list[Callable[..., Any]]
    others: list[Callable[..., Any]]
    unread: list[str]

    def warnings(self, running: set[str], *, is_decided: bool) -> Iterator[str]:
        """Yield warnings about the jobs that this worker leaves out.

        ``running`` has the paths of the jobs that modules have passed to ``work``. ``is_decided`` means that the user
        has chosen the jobs explicitly, so that only name clashes are reported.
        """
        others = [job for job in self.others if path_of(job) not in running]
        paths = {job_type(job).name: path_of(job) for job in self.jobs}
        for job in others:
            if (rival := paths.get(job_type(job).name, path := path_of(job))) != path:
                yield (
                    f"{path} has the same name as {rival}, which would run in its place when it is enqueued:"
                    f' give it @job(name="{path}")'
                )
        left_out = [*sorted(set(map(path_of, others))), *(f"any in {module}" for module in self.unread)]
        if left_out and not is_decided:
            yield f"this worker leaves out jobs that no tasks module defines or imports: {', '.join(left_out)}. {_REMEDY}"


def find_jobs(modules: Sequence[str], only: Sequence[str], *, all_jobs: bool) -> FoundJobs:
    """Import the modules with jobs. Raises whatever they raise."""
    names = [f"{app.name}.tasks" for app in apps.get_app_configs() if module_has_submodule(app.module, "tasks")]
    imported = [import_module(name) for name in (*names, *modules)]
    if all_jobs and isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(urls)  # as the system checks do, which may have been skipped
    unread = [name for module in imported for name in _unread(module, imports=all_jobs)]
    jobs = jobs_in(imported)
    paths = set(map(path_of, jobs))
    others = [job for job in _imported_jobs() if path_of(job) not in paths]
    wanted = set(only) - {job_type(job).name for job in jobs}
    added = [job for job in others if all_jobs or job_type(job).name in wanted]
    return FoundJobs([*jobs, *added], [job for job in others if job not in added], unread)


def _unread(package: ModuleType, *, imports: bool) -> Iterator[str]:
    """Yield the names of the modules in a package and its subpackages that are not imported yet, except tests.

    With ``imports``, import those modules instead of yielding their names.
    """
    for _, name, _ in pkgutil.iter_modules(vars(package).get("__path__", [])):
        if name not in ("test", "tests", "conftest", "__main__") and not name.startswith("test_"):
            path = f"{package.__name__}.{name}"
            if imports or path in sys.modules:
                yield from _unread(import_module(path), imports=imports)
            else:
                yield path


def _imported_jobs() -> list[Callable[..., Any]]:
    """Return the jobs in all imported modules, without evaluating a lazy module or object."""
    values = {
        id(value): value
        for module in sys.modules.copy().values()
        if issubclass(type(module), ModuleType)
        for value in list(object.__getattribute__(module, "__dict__").values())
        if callable(value) and not issubclass(type(value), type)
    }
    return [
        value for value in values.values() if isinstance(getattr_static(value, "__clusterkit_job__", None), JobType)
    ]
