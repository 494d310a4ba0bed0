"""The tables of ``store.sqlite`` that hold its own runs and the marks of other replicas.

`clusterkit.store.protocol.lineage` explains both. They are an addition to format 2 that earlier releases ignore. Commits that
such a release makes count towards the last run.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias

import msgpack

from clusterkit.store.database import Database, checksum
from clusterkit.store.protocol.lineage import Lineage, Run, unpack_lineage
from clusterkit.wire.messages import pack

Rows: TypeAlias = tuple[str, Sequence[Sequence[Any]]]
"""A statement, and the rows for which it is executed."""

TABLES = (
    "CREATE TABLE IF NOT EXISTS run (start INTEGER PRIMARY KEY, token TEXT NOT NULL, stamp INTEGER, checksum INTEGER NOT NULL)",
    "CREATE TABLE IF NOT EXISTS mark (replica TEXT PRIMARY KEY, lineages BLOB NOT NULL, checksum INTEGER NOT NULL)",
)
_PUT_RUN = "INSERT OR REPLACE INTO run VALUES (?, ?, ?, ?)"
_CUT_RUNS = "DELETE FROM run WHERE start < ? OR start > ?"
_PUT_MARKS = "INSERT OR REPLACE INTO mark VALUES (?, ?, ?)"
_MAX_RUNS = 1_000


class LineageTables:
    """Reads the tables, and begins a run after ``commits``. ``stamp`` is the latest one in the file.

    The methods return statements, which the file executes with its next commit.
    """

    def __init__(
        self, database: Database, rows: Callable[[str], Iterator[Sequence[Any]]], token: str, commits: int, stamp: int
    ) -> None:
        for table in TABLES:
            database.write((table, [()]))
        earlier = [run for row in rows("run") if (run := Run(*row)).start < commits]
        self.runs = (*earlier, Run(commits, token))[-_MAX_RUNS:]
        self.marks = {replica: tuple(map(unpack_lineage, msgpack.unpackb(packed))) for replica, packed in rows("mark")}
        """The marks that were in the file when it was opened."""
        self.unsaved: dict[str, Sequence[Lineage]] = {}
        """Marks for the next commit. One thread may add some while another takes them."""
        self._stamp = stamp

    def begin_run(self) -> Iterator[Rows]:
        """Record the new run. It replaces one that has made no commit."""
        yield _CUT_RUNS, [(self.runs[0].start, self.runs[-1].start)]
        yield self._put_run()

    def changes(self, *, is_relied_on: bool) -> Iterator[Rows]:
        """Save the new marks, and note the first commit of the run that others may rely on."""
        if is_relied_on and self.runs[-1].stamp is None:
            self.runs = (*self.runs[:-1], self.runs[-1]._replace(stamp=self._stamp))
            yield self._put_run()
        while self.unsaved:
            replica, marks = self.unsaved.popitem()
            packed = pack(marks)
            yield _PUT_MARKS, [(replica, packed, checksum(replica, packed))]

    def _put_run(self) -> Rows:
        return _PUT_RUN, [(*self.runs[-1], checksum(*self.runs[-1]))]
