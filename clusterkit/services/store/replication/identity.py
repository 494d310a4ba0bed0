"""Exchanges marks with other members, and gives up this member's replica id if it belongs to another file.

`clusterkit.services.store.protocol.lineage` explains marks. Two members compare them when they meet, after a file has
changed, and when one of them closes. Only the holder of a file decides that it is a clone or was rolled back, and only
from a mark that the file does not contain, or from the reply of another member that has the same id open.

A member sends its mark to its fellow voters, and to others until there are eight. They keep it on disk, and pass it on
to voters that they meet. Requests also carry the sender's mark of the receiver, which may have restarted since the
sender last read its ring entry.

The holder of a file that lacks a mark gives it a new replica id, and keeps the data as a member that has left does.
Leaders replace the former id like that of any missing voter. Once all members can be reached and the member that made
the mark has another id, the member also gives the former id up. So a ring whose directories were restored from
different moments continues from the best of them, and reports that.

If two running members have one id, they ask each other. The file that was used since they parted keeps the id. If both
or neither were, the one with more voters in its catalog does, and then the older process.
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from clusterkit.core.actors.running.host import Host
from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks
from clusterkit.services.store.protocol.catalog import ROLLBACK
from clusterkit.services.store.protocol.events import ViewChanged
from clusterkit.services.store.protocol.lineage import Lineage, unpack_lineage, with_mark
from clusterkit.services.store.protocol.quorum import voters_of
from clusterkit.services.store.protocol.records import pack_rows, unpack_rows
from clusterkit.services.store.replication.bookkeeper import Bookkeeper
from clusterkit.services.store.replication.file_changes import rename_replica
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.replica_file import ReplicaFile
from clusterkit.services.store.replication.server import StoreServer

logger = logging.getLogger("clusterkit.store")

_INTERVAL = 0.5  # seconds between two marks of a file that keeps changing
_TIMEOUT = 2.0  # seconds
_CLOSE_TIMEOUT = 0.25  # seconds
_WITNESSES = 8  # members that are told of a file, if it has fewer fellow voters
_RUNS = 48  # in a mark
_MAX_BYTES = 40 << 10  # of the marks that are passed on in one message


class IdentityCheck:
    """Keeps the marks of one member, and checks its own file against them."""

    def __init__(self, node: Host, member: StoreMember, bookkeeper: Bookkeeper, tasks: Tasks) -> None:
        self._node = node
        self._name = node.kernel.id.name
        self._member = member
        self._admission = member.presence.admission
        self._bookkeeper = bookkeeper
        self._tasks = tasks
        self._met: dict[str, tuple[int, str, str]] = {}  # by name: its incarnation, its id and this member's id
        self._told: dict[str, int] = {}  # by name: the commit of the last mark that the member got
        self._calls: dict[str, asyncio.Task[None]] = {}
        self._is_due = asyncio.Event()
        self._given_way: ReplicaFile | None = None
        self._abandoned: tuple[str, str] | None = None  # this member's former id, and who had its latest state
        member.on(ViewChanged, self._view_changed)
        member.on_saved = self._is_due.set
        tasks.spawn(self._run(), "marks")

    @property
    def _relied_on(self) -> int:
        return 0 if self._member.file is None else self._member.file.relied_on

    # -- whom to call

    def _view_changed(self, _: object) -> None:
        self._check_own_file()
        self._give_up_former_id()
        self._call(self._partners(), only_new=True)

    async def _run(self) -> None:
        relied_on = 0
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            before, relied_on = relied_on, self._relied_on
            if self._call(self._partners(), only_new=False) or relied_on != before:
                await asyncio.sleep(_INTERVAL)

    def _partners(self) -> dict[str, bool]:
        """Return the names of the members to compare marks with.

        Each name maps to whether that member is told of every change of this member's file.
        """
        member, admission, view = self._member, self._admission, self._member.view
        if member.file is None and not admission.marks:
            return {}
        peers = {replica: view.peers[replica].name for replica in view.reachable(view.peers) if replica != member.me}
        partners = {name: False for replica, name in peers.items() if replica in admission.marks}
        if member.file is not None:
            configurations = {member.replicas[part].sets for part in member.machine.duties}
            fellows = {voter for sets in configurations for voter in voters_of(sets)} & peers.keys()
            ordered = sorted(peers, key=lambda replica: (replica not in fellows, not view.is_durable(replica)))
            partners |= {peers[replica]: True for replica in ordered[: max(_WITNESSES, len(fellows))]}
        return partners | dict.fromkeys((*admission.outdated, *admission.rivals), False)

    def _call(self, partners: dict[str, bool], *, only_new: bool) -> bool:
        """Compare marks with the ``partners`` that have something to learn. Return whether there are any."""
        admission, relied_on = self._admission, self._relied_on
        is_needed = False
        for name, is_told in partners.items():
            is_behind = is_told and not only_new and self._told.get(name) != relied_on
            if is_behind or self._met.get(name) != self._pair(name) or name in admission.hidden:
                is_needed = True
                if name not in self._calls:
                    self._calls[name] = self._tasks.spawn(self._compare(name, relied_on), "compare")
        return is_needed

    def _pair(self, name: str) -> tuple[int, str, str]:
        if (entry := self._admission.entries.get(name)) is None:
            return 0, "", ""
        return entry.member.node.incarnation, entry.fields.get("id", ""), self._member.me

    async def _compare(self, name: str, relied_on: int) -> None:
        member, pair = self._member, self._pair(name)
        file, is_first = member.file, self._met.get(name) != pair
        try:
            server = member.calls.server(name, _TIMEOUT)
            reply = await server.call(StoreServer.compare, is_first, self._message(pair[1], is_first=is_first))
        except ClusterError:
            await asyncio.sleep(_INTERVAL)
            self._is_due.set()
            return
        finally:
            del self._calls[name]
        self._met = {other: met for other, met in self._met.items() if other in self._admission.entries} | {name: pair}
        self._told = {other: told for other, told in self._told.items() if other in self._met} | {name: relied_on}
        replica, lineage = self._learn(reply)
        if file is not None and file is member.file and replica == member.me and lineage is not None:
            self._settle(name, file, lineage)  # it has answered after this file was opened, so it has another one
        if name in self._admission.hidden or self._relied_on != relied_on:
            self._is_due.set()

    async def tell_all(self) -> None:
        """Exchange the latest marks before this member closes."""
        if self._member.file is not None and (partners := self._partners()):
            calls = [self._tasks.spawn(self._compare_last(name), "compare") for name in partners]
            await asyncio.wait(calls, timeout=_CLOSE_TIMEOUT)

    async def _compare_last(self, name: str) -> None:
        while running := self._calls.get(name):
            await asyncio.wait([running])
        self._calls[name] = last = self._tasks.spawn(self._compare(name, self._relied_on), "compare")
        await last

    # -- messages

    def answer(self, packed: bytes, *, is_first: bool) -> bytes:
        """Record the marks that another member has sent in ``packed``, and return this member's packed marks."""
        replica, _ = self._learn(packed)
        return self._message(replica, is_first=is_first)

    def _message(self, to: str, *, is_first: bool) -> bytes:
        """Pack this member's replica id, the mark of its own file, and its marks of the receiver's file.

        The first message to a member also passes on the marks of other voters.
        """
        member, marks, own = self._member, self._admission.marks, None
        if (file := member.file) is not None and (file.relied_on or to == member.me):
            own = Lineage(file.lineage.runs[0 if to == member.me else -_RUNS :], file.relied_on, self._name)
        passed, size = {to: marks.get(to, ())}, 0
        configurations = {replica.sets for replica in member.replicas.values()} if is_first and to != member.me else ()
        for voter in sorted({voter for sets in configurations for voter in voters_of(sets)} & marks.keys()):
            if (size := size + len(pack_rows(voter, marks[voter]))) < _MAX_BYTES:
                passed[voter] = marks[voter]
        return pack_rows(member.me, own, passed)

    def _learn(self, packed: bytes) -> tuple[str, Lineage | None]:
        """Record the marks of a message. Return the sender's replica id and lineage."""
        replica, fields, passed = unpack_rows(packed)
        lineage = None if fields is None else unpack_lineage(fields)
        for other, marks in passed.items():
            self._add_marks(other, marks)
        known = self._admission.marks.get(replica, ())
        if lineage is not None and lineage.commits and replica != self._member.me and all(map(lineage.contains, known)):
            self._member.keep_marks(replica, (lineage,))
        self._check_own_file()
        return replica, lineage

    def _add_marks(self, replica: str, plain: Sequence[Any]) -> None:
        member = self._member
        marks = known = self._admission.marks.get(replica, ())
        for mark in map(unpack_lineage, plain):
            marks = with_mark(marks, mark)
        if marks == known:
            return
        member.keep_marks(replica, marks)
        if len(marks) > max(len(known), len(plain)):  # neither member knew of the contradiction
            self._report_loss(replica, tuple(sorted({mark.holder for mark in marks})))
        if self._admission.has_outdated(replica):
            member.update_view()

    # -- this member's own file

    def _check_own_file(self) -> None:
        if (file := self._member.file) is None or file is self._given_way:
            return
        for mark in self._admission.marks.get(file.replica, ()):
            if not file.lineage.contains(mark):
                self._abandoned = file.replica, mark.holder
                self._give_way(file, mark, f"was rolled back or copied, and lacks what {mark.holder} has saved since")

    def _settle(self, name: str, file: ReplicaFile, theirs: Lineage) -> None:
        """Give up the replica id if the member ``name``, which has a copy of ``file`` open, should keep the id.

        If only one copy was used since the copies diverged, that copy keeps the id. Otherwise the ranks of the two
        members decide.
        """
        is_used, is_theirs_used = (
            file.lineage.diverged_at(theirs) is not None,
            theirs.diverged_at(file.lineage) is not None,
        )
        if is_theirs_used if is_used != is_theirs_used else self._admission.rivals.get(name, False):
            self._give_way(file, theirs, f"is a copy of the one that {name} uses")

    def _give_way(self, file: ReplicaFile, other: Lineage, why: str) -> None:
        if file is not self._given_way:
            self._given_way = file
            self._member.suspend()
            logger.warning("the state directory of node %s %s; it continues as a new replica", self._name, why)
            self._tasks.spawn(self._rename(file, other), "rename")

    async def _rename(self, file: ReplicaFile, other: Lineage) -> None:
        former = file.replica
        if file.lineage.diverged_at(other) is not None:
            self._report_loss(former, (self._name,))
        await rename_replica(self._node, self._member, file, other)

    def _report_loss(self, replica: str, names: tuple[str, ...]) -> None:
        partitions = sum(replica in voters_of(own.sets) for own in self._member.replicas.values())
        logger.error(
            "the state directory of %s was rolled back or copied, and was used before that was noticed: acknowledged writes"
            " may be lost; `clusterkit store recover --acknowledge` clears this from the status",
            ", ".join(names),
        )
        self._bookkeeper.report(ROLLBACK, replica, partitions, names)

    def _give_up_former_id(self) -> None:
        """Give up this member's former replica id once all members can be reached.

        If the former id can be reached, another member still uses it, and it is not given up.
        """
        if self._abandoned is None:
            return
        (replica, holder), view = self._abandoned, self._member.view
        if replica == self._member.me or self._member.file is None or not view.reaches_member(holder):
            return
        if view.is_reachable(replica):
            self._abandoned = None
        elif all(peer.is_reachable or peer.replica == replica for peer in view.keepers):
            self._abandoned = None
            self._bookkeeper.give_up([replica])
