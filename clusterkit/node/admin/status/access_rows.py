"""The rows of ``clusterkit status`` about what a node needs to serve requests.

They cover its database, its lock backend, its certificate and encryption, and the parts of the cluster that its ring
does not include. Apart from encryption, the rows are printed only when they have a problem.
"""

import asyncio
from collections.abc import Iterator

from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.errors import ConfigError
from clusterkit.node.admin.status.problems import ALL_ENCRYPTED, ENCRYPTION_REQUIRED, Problem, Thresholds
from clusterkit.node.admin.status.rows import Row
from clusterkit.node.admin.views import AdminNode
from clusterkit.runtime import Tasks, wall_time
from clusterkit.services.locks.session import FAILURES
from clusterkit.services.store.sql.database import database_of

_WRITE_WAIT = 1.0  # seconds
_DAY = 86_400.0
_WARN_BEFORE = 21 * _DAY  # tools that renew a certificate of 90 days do so when 30 are left
_VOTERS = "start the voters under their names in Config.voters, each with its state_dir, and check the network to them"
_ETCD = "check `etcdctl endpoint health`, the network from these members to etcd, and their etcd settings"


class Isolation(Row):
    """A node that may be cut off from a cluster that it has never met."""

    name = "cluster"

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """Report why the node may be isolated."""
        if isolation := self._node.ring.isolation:
            yield Problem(isolation.removeprefix(f"node {self._node.kernel.id.name} "), "")


class DatabaseMembers(Row):
    """Problems with the node's database.

    It cannot be read or written, it lists members that this node does not reach, or some members use a copy of it.
    """

    name = "database"

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        self._found: list[Problem] = []

    @property
    def is_used(self) -> bool:
        """Whether there is a database to `check`."""
        return database_of(self._node) is not None

    async def check(self, timeout: float) -> None:
        """Make a test write, and wait for it for at most ``timeout`` seconds."""
        database, timeout = database_of(self._node), min(timeout, _WRITE_WAIT)
        assert database is not None
        failure = "" if database.roster.failure else await database.write_check.run(timeout)
        if failure is None:
            self._found = [Problem(f"a test write takes more than {timeout:.2g} s", "", harmless=True)]
        else:
            self._found = [Problem(f"cannot write: {failure}", "")] if failure else []

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List the problems. A member that no longer renews its record has probably crashed, and is only a warning."""
        if (database := database_of(self._node)) is None or (attendance := database.attendance) is None:
            return
        roster = database.roster
        yield from [Problem(roster.failure, "")] if roster.failure else self._found
        for text in attendance.on_copies.values():
            yield Problem(text, "", remedy="give all members the same database, and stop those that use a copy")
        for record in attendance.unreached:
            if roster.is_overdue(record):
                yield Problem(f"{record.node} no longer renews its record", "it may have crashed", harmless=True)
            else:
                what = f"cannot reach {record.node}, and shares only the database with it"
                remedy = "let the members reach each other's addresses, with the same cookie, and give them seeds"
                # Containers that listen only on loopback are apart by design. Without a release, one gets no topics.
                yield Problem(
                    what,
                    attendance.explain(record),
                    harmless=bool(record.release and roster.me and not roster.me.can_dial(record)),
                    remedy=remedy,
                )


class LockBackend(Row):
    """Whether this node can use its voters or its etcd. This is checked for each report, without taking a lock."""

    name = "lock backend"

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        self._config = node.kernel.config
        self._found: list[Problem] = []
        self._tasks = Tasks("status")
        self._etcd_check: asyncio.Task[str] | None = None
        self._is_open = False

    @property
    def is_used(self) -> bool:
        """Whether there is a backend to `check`."""
        return bool(self._node.ring.id and (self._config.voters or self._config.etcd))

    async def check(self, timeout: float) -> None:
        """Ask the backend, for at most ``timeout`` seconds."""
        try:
            self._node.locks.place.check()
        except ConfigError as error:
            remedy = "give all members the same voters or etcd in their Config"
            self._found = [Problem("cannot take locks", str(error), remedy=remedy)]
        else:
            self._found = await (self._of_etcd if self._config.etcd else self._of_voters)(timeout)

    async def _of_voters(self, timeout: float) -> list[Problem]:
        missing, total = await self._node.locks.place.missing_voters(timeout), len(self._config.voters)
        has_majority = total - len(missing) > total // 2
        effect = "locks still work" if has_majority else "cannot take locks"
        what = f"{effect}: {total - len(missing)} of {total} voters vote"
        found = [Problem(f"{what}, not {voter}", why, harmless=has_majority, remedy=_VOTERS) for voter, why in missing]
        copies = self._config.copies
        needed = copies - 1 + copies % 2  # an even number survives no more than the odd number below it
        if total < needed:
            why = f"Config.voters has {total} names, and copies={copies} takes {needed}"
            found.append(Problem("locks survive fewer failures than the store", why, harmless=True))
        return found

    async def _of_etcd(self, timeout: float) -> list[Problem]:
        if self._etcd_check is None or self._etcd_check.done():  # it outlives the report, to try every endpoint
            self._etcd_check = self._tasks.spawn(self._ask_etcd(), "etcd")
        done, _ = await asyncio.wait({self._etcd_check}, timeout=timeout)
        if not done and not self._is_open:
            return [Problem("has not checked etcd yet", "it is still loading the client", harmless=True)]
        why = done.pop().result() if done else f"etcd does not answer within {timeout:.2g} s"
        return [Problem("cannot take locks", why, remedy=_ETCD)] if why else []

    async def _ask_etcd(self) -> str:
        try:
            await self._node.locks.client()
            self._is_open = True
            await self._node.locks.place.check_etcd()
        except FAILURES as error:
            return str(error) or type(error).__name__
        return ""

    def problems(self, _since: float, _thresholds: Thresholds) -> list[Problem]:
        """List what the last `check` found."""
        return self._found if self.is_used else []

    async def aclose(self) -> None:
        """Cancel a check of etcd."""
        await self._tasks.aclose()


class PlainLinks(Row):
    """The peers that do not encrypt although this node does.

    TLS hides their traffic too, so a node with TLS has this row only if its program sets ``encryption``.
    """

    name = "encryption"

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        links = node.kernel.links
        if (encryption := links.encryption) is not None and (links.config.encryption or not links.has_tls):
            self.fine = ENCRYPTION_REQUIRED if encryption.is_required else ALL_ENCRYPTED

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List unencrypted links, and also recent unencrypted callers, because a script may connect only briefly."""
        links, why = self._node.kernel.links, "it runs an older release, or has encryption turned off"
        if links.encryption is None or not self.fine:
            return
        for link in links:
            if link.connection is not None and not link.connection.channel.is_encrypted:
                yield Problem(f"the link to {link.peer.name} is not encrypted", why, harmless=True)
        outcome = "was refused" if links.encryption.is_required else "connected"
        for seen in links.plain_callers:
            if seen.at >= since:
                yield Problem(f"{seen.kind} {outcome} without encryption", why, seen.count, seen.at, harmless=True)


class Certificates(Row):
    """The certificate that this node presents to new connections, and the authority that issued it."""

    name = "certificates"

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """Warn three weeks before either certificate expires, and fail once it has expired."""
        if not isinstance(network := self._node.kernel.network, TcpNetwork) or (tls := network.tls) is None:
            return
        if (ends := tls.expiry()) is None:
            yield Problem("its own or an authority's certificate has expired", "new connections are refused")
            return
        for what, end in zip(("its certificate", "the certificate of its authority"), ends, strict=True):
            if (left := end - wall_time()) < _WARN_BEFORE:
                why = "renew it, or new connections will be refused"
                yield Problem(f"{what} expires in {left / _DAY:.1f} days", why, harmless=True)
