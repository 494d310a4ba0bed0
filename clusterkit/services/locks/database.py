"""`DatabaseRegisters`: the lock registers in the node's SQLite or PostgreSQL database.

They are rows in the same table as the stores' keys, and `clusterkit.services.store.sql.plan` has their rules. Every
change is durable.

A *label* identifies a node's process in a database, so that others on its machine can see when it has exited. It is
``<name>/<number>``. From its lowest bit, the number has the node's incarnation (64 bits), the process id (32), the
`clusterkit.services.store.sql.records.Record.system` to which that id belongs (64), and one bit that is always set.

The top bit makes the number higher than any incarnation, which tells a label from a plain ``<name>/<incarnation>``.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from clusterkit.base.identity import NodeId
from clusterkit.core.disk.sqlite import FileErrors
from clusterkit.runtime import Threads, wall_time
from clusterkit.services.locks.record import LockRecord
from clusterkit.services.locks.registers import EPOCH, LOCKS, Registers, Versioned, prefix_of, ring_in
from clusterkit.services.locks.session import register_of
from clusterkit.services.locks.session_files import SessionFiles
from clusterkit.services.store.protocol.operations import OK, KeyOperation
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.dialect import KEY_AT, USED_REGISTERS, key_range, lasting_part
from clusterkit.services.store.sql.plan import CHANGE_REGISTER, LOWEST, READ_REGISTER, REGISTER, register_state
from clusterkit.services.store.sql.records import Record
from clusterkit.services.store.sql.url import SqliteUrl

T = TypeVar("T")
_PID, _SYSTEM, _TOP = 64, 96, 160  # the positions of the bits
_MAX_DIGITS = 64
_KEYS = "SELECT key FROM clusterkit_entry WHERE key >= $1 AND key < $2"


def label_of(node: NodeId, process: Record) -> str:
    """Return the label that identifies ``node`` and its ``process`` in a database; see the module's docstring."""
    number = 1 << _TOP | int(process.system or "0", 16) << _SYSTEM | process.pid << _PID | node.incarnation
    return f"{node.name}/{number}"


def _number_in(label: str) -> int:
    digits = label.partition("/")[2].partition("/")[0]
    return int(digits) if digits.isdecimal() and len(digits) <= _MAX_DIGITS else 0


def incarnation_in(label: str) -> int:
    """Return the incarnation in a label, or in ``<name>/<incarnation>``.

    >>> incarnation_in(label_of(NodeId("a", "", 0, 7), Record("", "a", pid=9))), incarnation_in("a/7")
    (7, 7)
    """
    return _number_in(label) % (1 << _PID)


def process_in(label: str) -> Record:
    """Return a `Record` with the system and pid that a label encodes.

    ``label`` may also be a session id that begins with a label. For any other id the pid is 0, which means unknown.

    >>> process = process_in(label_of(NodeId("a", "", 0, 7), Record("", "a", system="0f" * 8, pid=9)) + "/5f3a")
    >>> process.system, process.pid, process_in("a/5f3a").pid
    ('0f0f0f0f0f0f0f0f', 9, 0)
    """
    top, rest = divmod(_number_in(label), 1 << _TOP)
    system, pid = divmod(rest >> _PID, 1 << _SYSTEM - _PID) if top == 1 else (0, 0)
    return Record("", "", system=f"{system:016x}", pid=pid)


class DatabaseRegisters:
    """`Registers` in the node's database. The node, not this class, opens and closes the database."""

    def __init__(self, database: Database) -> None:
        self.may_go_back = not isinstance(database.url, SqliteUrl)
        self.identity = lasting_part(database.identity)
        self._database = database
        url = database.url
        self._files = SessionFiles(Path(f"{url.path}-sessions"), url.path) if isinstance(url, SqliteUrl) else None
        self._thread = Threads(1, "clusterkit/locks")
        self._process = Record.of_this_process("", "", "")

    def label(self, node: NodeId) -> str:
        """Return the label of a node of this process.

        For a session whose id begins with the label, `has_ended` can see the exit of the process without a file.
        """
        return label_of(node, self._process)

    async def read(self, key: str) -> Versioned:
        """Return the state of a register."""
        if key == EPOCH:
            return Versioned(0, await self._database.epoch())
        _, value, version, *_ = await self._database.submit(KeyOperation(READ_REGISTER, 0, REGISTER + key))
        return Versioned(int(version), value)

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:  # noqa: ARG002
        """Replace a register's value if its state is still ``seen``; see `Registers.change` for the result."""
        skip = 0
        if key.startswith(LOCKS) and (record := LockRecord.unpack(value)).offset:  # so that a free lock needs no row
            skip, value = record.offset, replace(record, offset=0).pack()
        operation = KeyOperation(CHANGE_REGISTER, skip, REGISTER + key, value, version=register_state(*seen))
        code, value, version, *_ = await self._database.submit(operation)
        return code == OK, Versioned(int(version), value)

    async def keys(self, prefix: str, limit: int) -> list[str]:
        """List the registers that have a value."""
        rows = await self._database.query(USED_REGISTERS, *key_range(REGISTER + prefix), limit)
        return [key.decode().removeprefix(REGISTER) for (key,) in rows]

    async def rings(self) -> list[str]:
        """List the rings whose locks have rows, with one query for each."""
        found: list[str] = []
        first, end = key_range(REGISTER + LOCKS)
        while rows := await self._database.query(KEY_AT, first, end, 0):
            found.append(ring_in(rows[0][0].decode()))
            _, first = key_range(REGISTER + prefix_of(found[-1]))
        return found

    async def names(self, ring: str) -> list[str]:
        """List the locks of a ring that have rows, including free ones."""
        prefix = REGISTER + prefix_of(ring)
        return [key.decode().removeprefix(prefix) for (key,) in await self._database.query(_KEYS, *key_range(prefix))]

    async def raise_lowest(self, version: int) -> None:
        """Give the registers that have no row at least this version."""
        await self._database.submit(KeyOperation("fence", 0, LOWEST, fence=(LOWEST, version)))

    def has_ended(self, session: str) -> bool:
        """Return whether the process of a session has exited, according to its label or its file."""
        if self._process.has_seen_exit(process_in(session)):
            return True
        return self._files is not None and self._files.has_ended(session)

    async def begin(self, session: str) -> None:
        """With SQLite, lock a file for a session, and free the registers of sessions whose process has exited."""
        if (files := self._files) is None:
            return
        await self._run(files, partial(files.folder.mkdir, mode=0o700, exist_ok=True))
        await self._run(files, partial(files.forget_old, wall_time()))
        for ended in await self._run(files, files.ended):
            key = register_of(ended)
            await self.change(key, await self.read(key), None, durable=False)
            await self._run(files, partial(files.remember, ended))
        await self._run(files, partial(files.begin, session))

    async def end(self, session: str) -> None:
        """Release the file of a session."""
        if self._files is not None:
            await self._run(self._files, partial(self._files.end, session))

    async def aclose(self) -> None:
        """Release the files of all sessions."""
        if self._files is not None:
            await self._run(self._files, self._files.close)

    async def _run(self, files: SessionFiles, work: Callable[[], T]) -> T:
        def explain() -> T:
            with FileErrors().explained(files.folder):
                return work()

        return await self._thread.run_or_here(explain)


async def open_registers(database: Database) -> tuple[Registers, str]:
    """Return the registers in a database and their identity, for `services.locks.places.LockPlace.default`."""
    return DatabaseRegisters(database), database.identity
