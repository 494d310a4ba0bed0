"""``clusterkit agent``: run an `Agent` until a signal, and print what happens to its workers."""

import asyncio
import logging
import os
import shutil
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from clusterkit.cli.ask.context import user_path
from clusterkit.cli.ask.failure import ExitCode, Failure, of_start, usage
from clusterkit.cli.ask.toml_text import parse_toml
from clusterkit.cli.run.node import say
from clusterkit.cli.run.packages import check_packages
from clusterkit.core.text import one_line
from clusterkit.errors import ClusterError, NameConflict, StateError
from clusterkit.runtime import Tasks
from clusterkit.signals import wait_for_signal
from clusterkit.transport.tls import TLS

if TYPE_CHECKING:
    from clusterkit.portal.scheduler.tasks import Task

_MOST = 1 << 20  # bytes of a file of tasks


@dataclass(frozen=True, slots=True)
class AgentPlan:
    """The options of an agent."""

    host: str
    portals: tuple[str, ...]
    file: Path
    state_dir: Path | None
    lease: float
    tls: TLS | None
    leave_running: bool


def run_agent(plan: AgentPlan, *, debug: bool) -> int:
    """Run an agent until a signal; raises `Failure`."""
    check_packages("`clusterkit agent`", {"google.protobuf": "protobuf", "psutil": "psutil"})
    _log_to_stdout(debug=debug)
    try:
        asyncio.run(_run(plan, read_file(plan.file)))
    except NameConflict as error:
        raise Failure(
            ExitCode.REFUSED, "name-conflict", str(error), "`clusterkit agent HOST-NAME` chooses it"
        ) from None
    except StateError as error:
        raise _of_folder(error, plan) from error
    except ClusterError as error:
        raise of_start(error) from error
    return ExitCode.OK


def _of_folder(error: StateError, plan: AgentPlan) -> Failure:
    """Create the failure for a folder that another agent has, or that cannot be used."""
    if not isinstance(error.__cause__, BlockingIOError):
        return Failure(ExitCode.REFUSED, "state", str(error), "choose a folder that can be written: --state-dir DIR")
    if plan.state_dir is not None:
        return Failure(ExitCode.REFUSED, "state", str(error), "choose another --state-dir, or stop that agent")
    message = f"an agent named {plan.host} already runs here"
    return Failure(ExitCode.REFUSED, "state", message, "choose another HOST-NAME, or stop that agent")


class _Lines(logging.Handler):
    """Prints each record as a line."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print a record."""
        mark = "" if record.levelno < logging.WARNING else f"{record.levelname.lower()}: "
        say(mark + one_line(record.getMessage()))


def _log_to_stdout(*, debug: bool) -> None:
    logger = logging.getLogger("clusterkit.scheduler")
    if not debug:  # else the root logger prints all
        logger.setLevel(logging.INFO)
        logger.propagate = False
        logger.addHandler(_Lines())


def read_file(file: Path) -> "dict[str, Task]":
    """Read the tasks of a file; raises `Failure` that names the line or the key."""
    from clusterkit.portal.scheduler.tasks import read_tasks  # noqa: PLC0415 - the extra may be missing

    example = 'for example: [resize], and below it command = ["python", "resize.py"]'
    try:
        with file.open("rb") as opened:
            data = opened.read(_MOST + 1)
        if len(data) > _MOST:
            raise usage(f"{file} is too large: a file of tasks has up to {_MOST:,} bytes")
        tables = parse_toml(data)
    except OSError as error:
        raise usage(f"cannot read the tasks in {file}: {error.strerror or error}", example) from None
    except ValueError as error:
        raise usage(f"{file} is not TOML: {error}", example) from None
    try:
        tasks = read_tasks(tables, str(file))
    except ClusterError as error:
        raise usage(str(error)) from None
    found = {name: _in_directory(name, task, file) for name, task in tasks.items()}
    for name, task in found.items():
        _check_program(name, task, file)
    return found


def _in_directory(name: str, task: "Task", file: Path) -> "Task":
    """Let a task run in a directory that is relative to its file."""
    directory = file.absolute().parent / task.directory
    if not directory.is_dir():
        raise usage(f"{file}: task {name!r}: there is no directory {directory}", "create it, or correct `directory`")
    return replace(task, directory=str(directory))


def _check_program(name: str, task: "Task", file: Path) -> None:
    """Look for the program of a task as its keeper will: in the directory and with the variables of the task."""
    program = task.command[0]
    path = task.environment.get("PATH", os.environ.get("PATH"))
    if path is None:
        return  # the keeper has a default of its own
    folders = os.pathsep.join(str(Path(task.directory, each)) for each in path.split(os.pathsep))
    if shutil.which(str(Path(task.directory, program)) if "/" in program else program, path=folders) is None:
        message = f"{file}: task {name!r}: command: there is no program {program!r} that can be run"
        raise usage(message, "install it, or correct `command`; the agent looks in its PATH, or in that of the task")


async def _run(plan: AgentPlan, tasks: "dict[str, Task]") -> None:
    from clusterkit.portal.client import PortalClient  # noqa: PLC0415 - the extra may be missing
    from clusterkit.portal.scheduler.agent import Agent  # noqa: PLC0415

    folder = plan.state_dir or user_path(os.environ, "XDG_STATE_HOME", ".local/state", "agents") / plan.host
    waiting = Tasks("agent command", logged=False)
    first, *others = plan.portals
    async with (
        PortalClient(first, *others, tls=plan.tls) as portal,
        PortalClient(*others, first, tls=plan.tls) as spare,
    ):
        agent = Agent(
            plan.host,
            tasks,
            portal,
            folder,
            lease=plan.lease,
            leave_running=plan.leave_running,
            spare=spare if others else None,
        )
        try:
            async with agent:
                say(f"host {plan.host} can run {', '.join(tasks)}")
                say(f"  output of workers: {folder / 'logs'}")
                signalled, failed = waiting.spawn(wait_for_signal(), "signal"), waiting.spawn(agent.wait(), "agent")
                await asyncio.wait({signalled, failed}, return_when=asyncio.FIRST_COMPLETED)
                if failed.done():
                    await failed
                end = (
                    "they go on for a minute"
                    if plan.leave_running
                    else "stopping them (a second signal ends it at once)"
                )
                say(f"{signalled.result()}: {agent.count} workers, {end}")
        finally:
            await waiting.aclose()
