"""``manage.py clusterkit``: the commands ``status`` and ``jobs``, with the project's settings."""

import re
import sys
from argparse import REMAINDER, ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout
from importlib.util import find_spec
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from clusterkit.contrib.django.checks import problems_of_setting
from clusterkit.contrib.django.project import default_group
from clusterkit.errors import ClusterError
from clusterkit.sync.django_settings import options_of

# Django's own options. It has applied the first two already, wherever they stand, and the output ignores the others.
_OF_DJANGO = ("--settings", "--pythonpath", "--verbosity", "-v")
_FLAG_OF_DJANGO = re.compile(r"-v[0-3]|--force-color|--traceback")


class Command(BaseCommand):
    """Passes its arguments to the command line. It starts no member, so it runs no job."""

    help = "Show the cluster's health with `status`, or count, list, show and change jobs with `jobs`."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        parser.add_argument("--group", metavar="NAME", help="The group, if the settings name none or several.")
        parser.add_argument("command", choices=("status", "jobs"), help="With --help after it, show its usage.")
        parser.add_argument("words", nargs=REMAINDER, metavar="...", help="As for the clusterkit command.")

    def handle(self, *, command: str, words: list[str], **options: Any) -> None:
        """Run the command, and end with its exit code."""
        words = [*_without_options_of_django(words)]
        if command == "jobs" and words[:1] == ["work"]:
            raise CommandError("start the worker of a Django project with `manage.py clusterkit_worker`")
        if find_spec("click") is None:
            raise CommandError("this command needs the extra [cli]: pip install click")
        if problems := problems_of_setting(only_invalid=True):
            raise CommandError(problems[0])
        from clusterkit.cli.project import run_for_project  # noqa: PLC0415 - an optional extra

        try:
            group = options["group"] or default_group("--group before the command")
            with (
                redirect_stdout(options.get("stdout") or sys.stdout),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                code = run_for_project([command, *words], group, _settings_of(group))
        except ClusterError as error:
            raise CommandError(str(error)) from error
        if code and self._called_from_command_line:
            sys.exit(code)
        if code:
            raise CommandError(f"clusterkit {command} has ended with exit code {code:d}", returncode=code)


def _settings_of(group: str) -> dict[str, Any]:
    """Return the options of ``CLUSTERKIT`` and of the group's back ends."""
    return {name: value for own in reversed(options_of(group)) for name, value in own.items() if value is not None}


def _without_options_of_django(words: Sequence[str]) -> Iterator[str]:
    remaining = iter(words)
    for word in remaining:
        if word == "--":
            yield from (word, *remaining)
        elif word in _OF_DJANGO:
            next(remaining, None)
        elif word.partition("=")[0] not in _OF_DJANGO and not _FLAG_OF_DJANGO.fullmatch(word):
            yield word
