"""``clusterkit store export`` and ``import``. The archive is on this machine, and is transferred in blocks.

``--timeout`` applies to each request, not to the whole transfer. The progress bar and warnings go to stderr, and so
does the summary if the archive goes to stdout.
"""

import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import asdict
from typing import Any

from clusterkit.cli.ask.failure import ExitCode, Failure, usage
from clusterkit.cli.ask.follow import ReconnectingSession, closing, run_following
from clusterkit.cli.ask.output import print_answer, print_failure, progress_bar, wants_json
from clusterkit.cli.ask.session import client_of
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted
from clusterkit.errors import ArchiveError, ConfigError
from clusterkit.services.store.backup.archive import Block, pack_block, unpack_block
from clusterkit.services.store.backup.transfer import (
    BackupReport,
    ImportCheck,
    Progress,
    Written,
    export_archive,
    import_archive,
)

_WAIT = 30.0  # seconds on top of the timeout: one request makes several rounds of reads or writes


def export_stores(settings: Settings, path: str, *, allow_empty: bool = False) -> None:
    """Write an archive to a path, or to stdout for "-"."""
    settings.speaks_json = path != "-" and wants_json(settings.output)
    if path == "-" and sys.stdout.isatty():
        raise usage("an archive is binary, and stdout is a terminal", "name a file, or redirect the output")
    file = sys.stdout.buffer if path == "-" else path
    report = _run(
        settings,
        "exporting",
        lambda connection, progress: export_archive(file, _blocks(connection), progress, allow_empty=allow_empty),
    )
    with redirect_stdout(sys.stderr if path == "-" else sys.stdout):
        print_answer(asdict(report), lambda data: f"exported {show_report(data)}", settings.output)


def import_stores(settings: Settings, path: str, *, keep_existing: bool, copies: Sequence[str]) -> None:
    """Import the archive at a path, or from stdin for "-"."""
    settings.speaks_json = wants_json(settings.output)
    if path == "-" and (sys.stdin is None or sys.stdin.isatty()):
        raise usage("stdin has no archive", "name a file, or redirect the input")
    numbers = dict(map(_parse_copies, copies))
    file = sys.stdin.buffer if path == "-" else path

    def work(connection: ReconnectingSession, progress: Progress | None) -> Coroutine[Any, Any, BackupReport]:
        return import_archive(file, _RemoteTarget(connection), progress, keep_existing=keep_existing, copies=numbers)

    report = _run(settings, "importing", work)
    print_answer(asdict(report), lambda data: f"imported {show_report(data)}", settings.output)


def _parse_copies(text: str) -> tuple[str, int]:
    name, _, number = text.rpartition("=")
    if not name.strip() or not number.strip().isdecimal():
        raise usage(f"--copies is {text!r}", "name a store and a number, as in --copies carts=5")
    return name.strip(), int(number)


def show_report(data: Mapping[str, Any]) -> str:
    """Format what an export or import has done.

    >>> print(show_report({"stores": 1, "keys": 3, "fences": 0, "jobs": 2, "expired": 1, "replaced": 0, "kept": 0}))
    3 keys in 1 store, 0 fences and 2 once records
    1 key had expired
    """
    total = f"{counted(data['keys'], 'key')} in {counted(data['stores'], 'store')}"
    phrases = {"expired": "had expired", "replaced": "had another value before", "kept": "kept the existing value"}
    details = (f"{counted(data[name], 'key')} {text}" for name, text in phrases.items() if data[name])
    return "\n".join(
        [f"{total}, {counted(data['fences'], 'fence')} and {counted(data['jobs'], 'once record')}", *details]
    )


def _run(
    settings: Settings,
    label: str,
    work: Callable[[ReconnectingSession, Progress | None], Coroutine[Any, Any, BackupReport]],
) -> BackupReport:
    connection = ReconnectingSession(client_of(settings), settings.timeout, settings.node)
    try:
        with progress_bar(label, "keys") as progress:
            report = run_following(closing(connection, work(connection, progress)))
    except ArchiveError as error:
        raise Failure(ExitCode.REFUSED, "archive", str(error), "; ".join(getattr(error, "__notes__", ()))) from error
    except ConfigError as error:
        raise usage(str(error)) from error
    except Failure as failure:
        failure.hint = "; ".join(filter(None, [*getattr(failure, "__notes__", ()), failure.hint]))
        raise
    for warning in report.warnings:
        print_failure(f"warning: {warning}")
    return report


async def _blocks(connection: ReconnectingSession) -> AsyncIterator[Block]:
    options: dict[str, Any] = {}
    while True:
        answer = await connection.call("store", "export", "", options, wait=_WAIT)
        options["export"], block = answer["export"], unpack_block(answer["block"])
        yield block
        if block.kind == "end":
            return


class _RemoteTarget:
    """The `Target` of an import, which forwards each step to the node at the other end of a connection."""

    def __init__(self, connection: ReconnectingSession) -> None:
        self._connection = connection

    async def _call(self, command: str, **options: Any) -> Any:
        return await self._connection.call("store", command, "", options, wait=_WAIT)

    async def check(self, stores: Sequence[tuple[str, int]], largest: int, *, needs_locks: bool) -> ImportCheck:
        pairs = [list(store) for store in stores]
        answer = await self._call("import_check", stores=pairs, largest=largest, needs_locks=needs_locks)
        return ImportCheck(*(answer[field] for field in ImportCheck._fields))

    async def write(self, block: Block, created: float, *, keep_existing: bool, locks: bool) -> Written:
        packed = pack_block(block)
        answer = await self._call(
            "import_block", block=packed, created=created, keep_existing=keep_existing, locks=locks
        )
        return Written(*(answer[field] for field in Written._fields))

    async def finish(self, stores: Sequence[str]) -> None:
        await self._call("import_finish", stores=list(stores))
