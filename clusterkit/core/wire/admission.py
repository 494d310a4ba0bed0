"""Decides whether a listener accepts an authenticated caller.

The rules are checked in the order of `HandshakeStatus`, and the first that applies is the answer. `refusal` turns that
status into the error that the caller raises. See docs/contributing/wire.md, "Handshake".
"""

from dataclasses import dataclass

from clusterkit.base.previous_release import OLDEST
from clusterkit.core.wire.proof import ENCRYPTED, VERSION, Encryption, HandshakeStatus, Party, Role
from clusterkit.errors import (
    CrossedDials,
    DialledSelf,
    EncryptionRequired,
    JoinError,
    NameConflict,
    NotInRing,
    OldIncarnation,
    PeerFull,
    PeerLeaving,
    VersionMismatch,
    WrongDatabase,
    WrongRing,
)

_NO_VERSION = 0  # no release speaks this version of the wire protocol
_DATABASES = {"": "no database", "sqlite": "a SQLite database", "postgresql": "a PostgreSQL database"}


@dataclass(frozen=True, slots=True)
class Here:
    """What the responder knows about itself and the caller's name."""

    me: Party
    known_incarnation: int = 0  # the greatest authenticated incarnation of the caller's name; 0 for none
    other_incarnation_alive: bool = False  # another incarnation of this name has a link and answered a PING
    dialling_it: bool = False  # we are dialling this name, and its CHAL came less than 1 s ago
    leaving: bool = False
    full: bool = False
    encryption: Encryption | None = None


def version_for(caller: Party, me: Party, encryption: Encryption | None) -> int:
    """Return the wire version that the responder ``me`` uses with a caller. A caller of another version is refused."""
    if encryption is not None and (encryption.is_required or caller.share):
        return ENCRYPTED
    return me.version


def judge(caller: Party, here: Here) -> HandshakeStatus:
    """Return whether ``caller`` is accepted, or why it is refused, as a `HandshakeStatus`.

    The first status that applies wins, in the order of docs/contributing/wire.md.
    """
    me = here.me
    node = caller.role is Role.NODE
    if caller.version != version_for(caller, me, here.encryption):
        return HandshakeStatus.VERSION
    if (caller.name, caller.incarnation) == (me.name, me.incarnation):
        return HandshakeStatus.SELF
    is_unfit_node = node and (not caller.ring or caller.database != me.database)  # a client needs neither
    names_other_ring = caller.ring and caller.ring != me.ring
    if is_unfit_node or names_other_ring:
        return HandshakeStatus.RING
    if node and (verdict := _judge_name(caller, here)) is not HandshakeStatus.ACCEPT:
        return verdict
    if here.leaving:
        return HandshakeStatus.LEAVING
    return HandshakeStatus.FULL if here.full else HandshakeStatus.ACCEPT


def _judge_name(caller: Party, here: Here) -> HandshakeStatus:
    if here.known_incarnation > caller.incarnation:
        return HandshakeStatus.OLD_BOOT
    if caller.name == here.me.name or here.other_incarnation_alive:
        return HandshakeStatus.NAME_TAKEN
    if here.dialling_it and here.me.name < caller.name:
        return HandshakeStatus.CROSSED
    return HandshakeStatus.ACCEPT


def refusal_of_old(caller: Party, me: Party) -> tuple[HandshakeStatus, Party]:
    """Return the status and the party of the answer to a node whose release is too old.

    That node chooses the text of its error, and quotes only the responder's name, so the name gives the upgrade step.
    A node that has found this one in a shared database ignores a wrong version, and would form a second ring on the
    same data. It does stop if the responder has no database, so the answer leaves ours out.
    """
    status = HandshakeStatus.RING if caller.database else HandshakeStatus.VERSION
    return status, Party(f"upgrade-all-members-to-{OLDEST}-first", me.incarnation, caller.ring, version=_NO_VERSION)


def refusal(status: HandshakeStatus, responder: Party, me: Party) -> JoinError:
    """Return the error for a refusal."""
    who = f"node {responder.name!r}"
    match status:
        case HandshakeStatus.VERSION:
            return _wrong_version(responder, me)
        case HandshakeStatus.SELF:
            return DialledSelf(f"the address belongs to {me.name!r} itself")
        case HandshakeStatus.RING:
            return _wrong_ring(responder, me)
        case HandshakeStatus.OLD_BOOT:
            return OldIncarnation(f"{who} knows a later incarnation of {me.name!r}", responder.incarnation)
        case HandshakeStatus.NAME_TAKEN:
            return NameConflict(f"{who} says that another live node is named {me.name!r}")
        case HandshakeStatus.CROSSED:
            return CrossedDials(f"{who} is dialling this node at the same time")
        case HandshakeStatus.LEAVING:
            return PeerLeaving(f"{who} is leaving")
        case _:
            return PeerFull(f"{who} accepts no more links")


def _wrong_version(responder: Party, me: Party) -> JoinError:
    if {responder.version, me.version} == {VERSION, ENCRYPTED}:
        strict, plain = (me, responder) if me.version == ENCRYPTED else (responder, me)
        return EncryptionRequired(
            f"{_called(strict)} requires encryption, and {_called(plain)} does not encrypt. Upgrade the latter, and"
            " check that it has the package cryptography, and not CLUSTERKIT_ENCRYPTION=off"
        )
    return VersionMismatch(
        f"node {responder.name!r} speaks wire version {responder.version}, this node version {me.version}"
    )


def _called(party: Party) -> str:
    return "the client" if party.role is Role.CLIENT else f"node {party.name!r}"


def _wrong_ring(responder: Party, me: Party) -> JoinError:
    who = f"node {responder.name!r}"
    if me.role is Role.CLIENT and not me.ring:  # such a client gets this status only as a probe of the database
        return WrongDatabase(
            f"{who} does not see what this node writes to its database, so one of them uses a copy, such as a restored"
            " snapshot: give all members the same database= or CLUSTERKIT_DATABASE. To move to a copy, stop the whole"
            " ring first"
        )
    if not responder.ring:
        return NotInRing(f"{who} is not in a ring yet")
    if (responder.ring, responder.database) == (me.ring, me.database):
        # The responder's proof names the ring and the database that it had when it accepted the connection. They match
        # this node's, and yet the responder has refused this node afterwards. So one of them has changed in between.
        return NotInRing(f"{who} has left ring {me.ring!r} or changed its database during the handshake")
    if responder.ring != me.ring:
        return WrongRing(f"{who} is in ring {responder.ring!r}, not in {me.ring!r}")
    theirs, mine = responder.database.split("-"), me.database.split("-")
    if theirs[0] == mine[0] == "sqlite" and theirs[2] != mine[2]:
        return WrongDatabase(
            f"{who} keeps the data of ring {me.ring!r} in a SQLite database on another machine than {me.name!r}. SQLite"
            " serves one machine: on several, use database='postgresql://...', or state_dir= without a database"
        )
    other = "another one" if theirs[0] == mine[0] else _DATABASES[mine[0]]
    return WrongDatabase(
        f"{who} of ring {me.ring!r} has {_DATABASES[theirs[0]]}, and {me.name!r} has {other}. If they belong to"
        " different sites, such as a test and a server, give each site its own group name or CLUSTERKIT_LOCAL_DIR."
        " Otherwise give all members the same database= or CLUSTERKIT_DATABASE. To change it, run `clusterkit store"
        " export` while the ring runs, then stop the whole ring, and run `clusterkit store import`"
    )
