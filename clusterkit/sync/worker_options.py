"""The options of a worker, which ``clusterkit jobs work`` and ``manage.py clusterkit_worker`` both declare from this table.

All but ``--reload`` are keywords of `clusterkit.sync.worker.run_worker`. Every ``clusterkit jobs`` command imports this
module, so it imports nothing of ours.
"""

from typing import NamedTuple


class Option(NamedTuple):
    """An option of a command. Without a ``metavar`` or ``choices`` it is a flag."""

    flags: tuple[str, ...]
    help: str
    metavar: str | None = None
    choices: tuple[str, ...] = ()
    repeats: bool = False
    number: int | None = None
    """The default of an option that takes a positive whole number."""

    @property
    def name(self) -> str:
        """The option as a keyword."""
        return self.flags[0].removeprefix("--").replace("-", "_")

    @property
    def is_flag(self) -> bool:
        """Whether the option takes no value."""
        return not (self.metavar or self.choices)


WORKER_OPTIONS = (
    Option(("--concurrency",), "Jobs to run at a time.", "N", number=10),
    Option(
        ("--order",),
        "Start the oldest job first, or let job names take turns.  [default: oldest with --concurrency 1, else turns]",
        choices=("oldest", "turns"),
    ),
    Option(("--only", "--name"), "Run only this job and its schedules; repeatable.", "JOB", repeats=True),
    Option(("--queue",), "Run only this queue, and the jobs of --only; repeatable.", "NAME", repeats=True),
    Option(("--burst",), "Exit when the queue is empty."),
    Option(("--reload",), "Restart when a source file changes, for development."),
    Option(
        ("--log-level",),
        "Print the log and the attempts from this level on.  [default: every attempt, and the log from warning on]",
        choices=("debug", "info", "warning", "error", "critical"),
    ),
)
