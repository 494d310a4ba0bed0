"""``manage.py clusterkit_worker``: runs Django's tasks, and the jobs in each application's ``tasks`` module."""

from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.core.management.base import BaseCommand, CommandError, SystemCheckError
from django.db import connections

from clusterkit.base.contexts import contextmanager
from clusterkit.base.text import one_line
from clusterkit.contrib import django as back_ends
from clusterkit.contrib.django.checks import problems_of_setting
from clusterkit.contrib.django.discovery import FoundJobs, find_jobs
from clusterkit.contrib.django.worker_node import NODE_OPTIONS, WorkerNode
from clusterkit.errors import ClusterError, ConfigError
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.jobs.model.queues import DEFAULT, is_queue_name
from clusterkit.node.settings.fields import read_file
from clusterkit.node.settings.variables import entries_of_command
from clusterkit.sync.django_settings import project_settings
from clusterkit.sync.reloading import Reloader, under_reloader
from clusterkit.sync.worker import path_of, run_worker
from clusterkit.sync.worker_options import WORKER_OPTIONS, Option
from clusterkit.sync.worker_output import log_to_console, own_line

_ALL_JOBS = Option(("--all-jobs",), "Also run the jobs of tasks packages, and of every module that is imported.")
_MODULES = Option(("modules",), "More modules whose jobs are to run.", "MODULE", repeats=True)
_OWN = (*WORKER_OPTIONS, _ALL_JOBS)
_UNKNOWN_TO_NODE = (*_OWN, _MODULES, *(option for option in NODE_OPTIONS if option.name in ("metrics", "join_timeout")))


class Command(BaseCommand):
    """The worker of a Django project. It joins the group with the project's settings."""

    help = "Run Django's tasks and the @job functions in each application's tasks.py, until SIGTERM or Ctrl-C."

    _node: WorkerNode
    _reloader: Reloader | None = None
    _has_imported = False
    _log_level: str | None = None

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        parser.add_argument("modules", nargs="*", metavar=_MODULES.metavar, help=_MODULES.help)
        for option in (*_OWN, *NODE_OPTIONS):
            more: dict[str, Any] = {"action": "store_true"} if option.is_flag else {"metavar": option.metavar}
            if option.repeats:
                more |= {"action": "append", "default": []}
            if option.choices:
                more |= {"choices": option.choices, "type": str.lower}
            if option.number is not None:
                more["type"] = int
            default = "" if option.number is None else f"  [default: {option.number}]"
            parser.add_argument(*option.flags, help=option.help + default, **more)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Start the reloader and describe the node before the system checks, which import the project's modules."""
        with _as_command_error():
            options |= _defaults(options)
        self._reloader = under_reloader() if options["reload"] else None
        with self._reloader or nullcontext():
            if problems := problems_of_setting(only_invalid=True):
                raise CommandError(problems[0])
            with _as_command_error():
                self._node = WorkerNode(options)
            try:
                return super().execute(*args, **options)
            except (Exception, SystemExit) as error:
                is_usage = isinstance(error, CommandError) and not isinstance(error, SystemCheckError)
                if self._reloader is not None and not self._has_imported and not is_usage:
                    self._reloader.broken(error)
                raise

    def handle(self, *, queue: list[str], only: list[str], **options: Any) -> None:
        """Run the worker until it stops."""
        shared, self._log_level = self._node.shared, options["log_level"]
        found = self._find(options["modules"], only, all_jobs=options["all_jobs"])
        self._has_imported = True
        connections.close_all()  # this thread needs none of those that the checks and imports have opened
        with _as_command_error():
            tasks = {job_type(function).name: (name, function) for name, function in _queues(shared.group, queue)}
            default = self._check_queues(queue, {name for name, _ in tasks.values()}, found.jobs, only)
            only = [*only, *(job for job, (name, _) in tasks.items() if name in queue)]
            jobs = [*found.jobs, *(function for job, (_, function) in tasks.items() if job in only or not queue)]
            chosen = {option.name: options[option.name] for option in WORKER_OPTIONS if option.name in options}
            chosen |= {"queue": [*filter(is_queue_name, queue)], "default_queue": default}
            del chosen["reload"]
            log_to_console(options["log_level"], is_last_resort=True)
            prepare = partial(self._node.prepare, self._say_own)
            run_worker(shared, jobs, only=only, say=self._say, prepare=prepare, reloader=self._reloader, **chosen)

    def _check_queues(
        self, wanted: list[str], of_tasks: set[str], jobs: Sequence[Callable[..., Any]], only: list[str]
    ) -> str:
        """Raise `CommandError` if a ``wanted`` queue is unknown. Return the queue for jobs that name no queue.

        The result is ``""`` if Django's tasks use the queue "default". In such a project, ``--queue default`` selects
        the tasks, and must keep leaving out the jobs that name no queue.
        """
        shared = self._node.shared
        kinds = [*map(job_type, jobs), *(kind for pool in shared.declared.slots.values() for kind in pool.kinds)]
        known = {*of_tasks, *(kind.options.queue or DEFAULT for kind in kinds), *project_settings().get("queues", ())}
        if unknown := set(wanted) - known:
            raise CommandError(
                f"no back end of the group {shared.group!r} has the queue {min(unknown)!r} in TASKS, and no @job names it."
                " List a queue that only submit(queue=) uses in CLUSTERKIT['queues']"
            )
        left_out = sorted({kind.name for kind in kinds if not kind.options.queue} - {*only})
        if DEFAULT in of_tasks and DEFAULT in wanted and left_out and not only:
            text = (
                f"note: --queue default leaves out the jobs {', '.join(left_out)}: add them with @job(queue='default')"
            )
            self._say_own(one_line(text))
        return "" if DEFAULT in of_tasks else DEFAULT

    def _find(self, modules: Sequence[str], only: Sequence[str], *, all_jobs: bool) -> FoundJobs:
        settings = project_settings()
        modules = [*settings.get("modules", ()), *modules]
        try:
            found = find_jobs(modules, only, all_jobs=all_jobs or settings.get("all_jobs", False))
        except ModuleNotFoundError as error:
            if any(f"{module}.".startswith(f"{error.name}.") for module in modules):
                raise CommandError(f"cannot import the jobs of a module: {error}") from error
            raise
        pools = self._node.shared.declared.slots.values()
        running = {path_of(kind.function) for pool in pools for kind in pool.kinds if kind.function}
        for warning in found.warnings(running, is_decided=bool(only) or "all_jobs" in settings):
            self.stderr.write(own_line(one_line(f"warning: {warning}"), self._log_level), self.style.WARNING)
        return found

    def _say_own(self, text: str) -> None:
        self._say(own_line(text, self._log_level))

    def _say(self, line: str) -> None:
        self.stdout.write(line)
        self.stdout.flush()


@contextmanager
def _as_command_error() -> Iterator[None]:
    try:
        yield
    except ClusterError as error:
        raise CommandError(str(error)) from error


def _defaults(options: dict[str, Any]) -> dict[str, Any]:
    """Return values for the options that were not given: from the ``--config`` file, or else their defaults."""
    entries = read_file(options["config"], "--config") if options["config"] else {}
    values: dict[str, Any] = {}
    for option in _UNKNOWN_TO_NODE:
        value: Any = option.number
        for name in entries.keys() & {flag.removeprefix("--") for flag in option.flags}:
            value = _checked(option, entries[name], f"{name} in --config {options['config']}")
            entries_of_command.add(name)
        given = options[option.name]
        if value is not None and (given is None or given is False or given == []):
            values[option.name] = value
    return values


def _checked(option: Option, value: Any, origin: str) -> Any:
    if option.repeats:
        fits, kind = isinstance(value, list) and all(isinstance(item, str) for item in value), "a list of strings"
    elif option.name == "log_level":
        fits, kind = str(value).lower() in option.choices, f"one of {', '.join(option.choices)}"
    elif option.is_flag:
        fits, kind = isinstance(value, bool), "true or false"
    else:
        fits, kind = type(value) in (str, int, float), "a string or a number"
    if not fits:
        raise ConfigError(f"{origin} must be {kind}, not {value!r:.80}")
    return value


def _queues(group: str, wanted: list[str]) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the name and the job of each queue of a group. A back end without ``QUEUES`` accepts any name."""
    if find_spec("django.tasks") is None:
        return
    for backend in import_module("django.tasks").task_backends.all():
        if isinstance(backend, back_ends.TaskBackend) and backend.group == group:
            yield from ((name, backend.job_of(name)) for name in sorted(backend.queues or wanted or ["default"]))
