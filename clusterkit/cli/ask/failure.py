"""The errors of commands: a message, a hint what to do, and an exit code.

Rules: scripts can distinguish failures by the exit code; tracebacks appear only with
``--debug``.
"""

import re
from collections.abc import Sequence
from enum import IntEnum

from clusterkit.errors import (
    AlreadyInRing,
    AuthFailed,
    CallTimeout,
    ClusterError,
    ConfigError,
    JoinError,
    JoinTimeout,
    ListenError,
    MessageTooLarge,
    NameConflict,
    NodeDown,
    NoQuorum,
    NoSuchMethod,
    NoSuchServer,
    NotInRing,
    ProtocolError,
    StateError,
    UnknownNode,
    UnsupportedPayload,
    VersionMismatch,
    WrongDatabase,
    WrongNode,
    WrongRing,
)

SAME_COOKIE = "both sides need the same cookie, in CLUSTERKIT_COOKIE or --cookie-file; with TLS, the certificate must name the node"
_INTO_A_RING = "`clusterkit join RING --seed HOST:PORT` joins one"
_ITS_OWN_WAY = "the node dials that address itself: it must be reachable from there"
_AS_IT_SEES_IT = "-d NAME asks another member"
_SAME_DATABASE = "all members of a ring need the same --database, or none"
_NAME_OF_ITS_OWN = "names are unique in a ring: choose another name, or stop the node that has it"
_OTHER_PROTOCOL = "another program listens there, or only one side uses TLS"
_MOST_NAMED = 12  # members that a hint names
SAME_AUTHORITY = "both sides need TLS, and a certificate signed by the other side's --tls-ca"


class ExitCode(IntEnum):
    """The exit codes of every command."""

    OK = 0
    REFUSED = 1
    """The cluster or its program refused."""
    USAGE = 2
    UNREACHABLE = 3
    TIMEOUT = 4
    COOKIE = 5
    """No cookie, an invalid one, or not the node's; the same for certificates."""
    WRONG = 6
    """Another node, ring or protocol than expected."""
    INTERRUPTED = 130


class Failure(Exception):
    """A failed command. ``code`` is a word for scripts, ``hint`` the next step for people."""

    def __init__(self, exit_code: ExitCode, code: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.code = code
        self.message = message
        self.hint = hint


def usage(message: str, hint: str = "") -> Failure:
    """Create the failure for wrong usage."""
    return Failure(ExitCode.USAGE, "usage", message, hint)


def no_answer(where: str, timeout: float) -> Failure:
    """Create the failure for a node that did not answer in time."""
    hint = "the node may be hung or overloaded; -t SECONDS waits longer"
    return Failure(ExitCode.TIMEOUT, "timeout", f"no answer from {where} within {timeout:g} s", hint)


def of_question(error: OSError | ClusterError, where: str, timeout: float) -> Failure:
    """Create the failure for a node at ``where`` that could not be asked."""
    match error:
        case CallTimeout() | TimeoutError():
            return no_answer(where, timeout)
        case AuthFailed():
            return Failure(ExitCode.COOKIE, "cookie", f"authentication with {where} failed: {error}", SAME_COOKIE)
        case WrongNode():
            hint = "-I requires a node of that name; without it any node may answer"
            return Failure(ExitCode.WRONG, "wrong-node", f"the wrong node answers at {where}: {error}", hint)
        case WrongRing() | VersionMismatch() | NameConflict():
            hint = "it is in another cluster, or runs another version of clusterkit"
            return Failure(ExitCode.WRONG, "wrong-cluster", f"the node at {where} is incompatible: {error}", hint)
        case NodeDown():
            hint = "the node stopped, or the connection broke; try again"
            return Failure(ExitCode.UNREACHABLE, "unreachable", f"the connection to {where} was lost: {error}", hint)
        case ProtocolError():
            hint = _OTHER_PROTOCOL
            return Failure(ExitCode.WRONG, "wrong-protocol", f"{where} is not a clusterkit node: {error}", hint)
        case ConfigError():
            return usage(str(error), "`clusterkit --help` shows the usage")
        case OSError():
            return _unreachable(error, where)
    return Failure(
        ExitCode.REFUSED, "refused", f"the node at {where} refused: {error}", "it may be busy or stopping; try again"
    )


_ANSWERS: tuple[tuple[type[Exception], ExitCode, str, str], ...] = (  # the first match counts
    (AlreadyInRing, ExitCode.REFUSED, "already-in-ring", "run `clusterkit leave` first"),
    (NotInRing, ExitCode.REFUSED, "not-in-ring", _INTO_A_RING),
    (NameConflict, ExitCode.REFUSED, "name-conflict", _NAME_OF_ITS_OWN),
    (AuthFailed, ExitCode.COOKIE, "cookie", SAME_COOKIE),
    (WrongNode, ExitCode.WRONG, "wrong-node", "another node answers at that address"),
    (WrongDatabase, ExitCode.WRONG, "wrong-database", _SAME_DATABASE),
    (WrongRing, ExitCode.WRONG, "wrong-cluster", "both rings must have the same ID"),
    (
        VersionMismatch,
        ExitCode.WRONG,
        "wrong-protocol",
        "all nodes need versions of clusterkit that speak the same protocol",
    ),
    (ProtocolError, ExitCode.WRONG, "wrong-protocol", _OTHER_PROTOCOL),
    (
        NoQuorum,
        ExitCode.TIMEOUT,
        "no-quorum",
        "`clusterkit members` shows who is down; keys need a majority of their copies",
    ),
    (JoinTimeout, ExitCode.TIMEOUT, "timeout", "the node keeps trying, so it may still succeed"),
    (TimeoutError, ExitCode.TIMEOUT, "timeout", "-t SECONDS waits longer; it may still succeed"),
    (NodeDown, ExitCode.UNREACHABLE, "unreachable", "`clusterkit members` shows since when, and why"),
    (OSError, ExitCode.UNREACHABLE, "unreachable", _ITS_OWN_WAY),
    (LookupError, ExitCode.REFUSED, "not-found", _AS_IT_SEES_IT),
    (ConfigError, ExitCode.USAGE, "usage", "`clusterkit --help` lists the commands"),
)


def of_answer(error: OSError | ClusterError, name: str, where: str, timeout: float) -> Failure:
    """Create the failure for an error that the node ``name`` at ``where`` answered with."""
    if not is_remote(error):
        return _of_call(error, name, where, timeout)
    if type(error) is JoinError:  # its own dial failed
        return Failure(ExitCode.UNREACHABLE, "unreachable", f"{name} reports: {error}", _ITS_OWN_WAY)
    why = re.sub(r": `(await |retry=).*", "", str(error))  # the rest is advice for programs
    for kind, exit_code, code, hint in _ANSWERS:
        if isinstance(error, kind):
            return Failure(exit_code, code, f"{name} reports: {why}", hint)
    return Failure(ExitCode.REFUSED, "refused", f"{name} reports: {why}", "--debug shows the traceback")


def is_remote(error: Exception) -> bool:
    """Check whether the other side raised an error; else it happened on the way."""
    return any(note.startswith("raised by ") for note in getattr(error, "__notes__", ()))


def _of_call(error: OSError | ClusterError, name: str, where: str, timeout: float) -> Failure:
    if isinstance(error, NoSuchMethod | NoSuchServer):
        hint = "it may run another version: `clusterkit doctor` compares them"
        return Failure(ExitCode.WRONG, "wrong-protocol", f"{name} at {where} does not know this command", hint)
    if isinstance(error, UnsupportedPayload | MessageTooLarge):
        return usage(
            f"cannot send the arguments: {error}", "they may be texts, numbers, lists and maps, up to 1 MiB in total"
        )
    return of_question(error, where, timeout)


def not_in_ring(name: str) -> Failure:
    """Create the failure for a command that needs a ring, on a node without one."""
    return Failure(ExitCode.REFUSED, "not-in-ring", f"{name} is not in a ring", _INTO_A_RING)


def not_found(error: UnknownNode, name: str, sought: Sequence[str], known: Sequence[str]) -> Failure:
    """Create the failure for a member that the node ``name`` does not know, with those that it knows."""
    from difflib import get_close_matches  # noqa: PLC0415 - so that a command costs only what it needs

    close = [match for each in sought if each not in known for match in get_close_matches(each, known, 1)]
    meant = f"did you mean {close[0]!r}? " if close else ""
    shown = f"{', '.join(known[:_MOST_NAMED])}{', ...' * (len(known) > _MOST_NAMED)}"
    many = f"{len(known)} members are" if len(known) != 1 else "1 member is"
    hint = f"{meant}{many} known: {shown}" if known else "`clusterkit members` lists the members"
    return Failure(ExitCode.REFUSED, "not-found", f"{error}, as {name} sees it", hint)


def _unreachable(error: OSError, where: str) -> Failure:
    import ssl  # noqa: PLC0415 - loaded already where there can be such an error

    if isinstance(error, ssl.SSLError):
        return Failure(ExitCode.COOKIE, "tls", str(error), SAME_AUTHORITY)
    if isinstance(error, ConnectionRefusedError):
        hint = f"start one with `clusterkit start NAME@{where} --ring ID`, or give its address with -H and -p"
        return Failure(ExitCode.UNREACHABLE, "unreachable", f"nothing listens on {where} (connection refused)", hint)
    hint = "-H and -p give the address of the node"
    return Failure(ExitCode.UNREACHABLE, "unreachable", f"cannot reach {where}: {error.strerror or error}", hint)


def of_start(error: ClusterError) -> Failure:  # noqa: PLR0911 - one for each kind of error
    """Create the failure for a node that could not start or join."""
    match error:
        case ListenError():
            hint = "choose another port, or 0 for a free one"
            return Failure(ExitCode.REFUSED, "listen", str(error), hint)
        case AuthFailed():
            return Failure(ExitCode.COOKIE, "cookie", f"the seed refused the cookie ({error})", SAME_COOKIE)
        case WrongDatabase():
            return Failure(ExitCode.WRONG, "wrong-database", str(error), _SAME_DATABASE)
        case WrongRing():
            hint = "--ring must be the ring of the seed: `clusterkit -H HOST -p PORT ping` shows it"
            return Failure(ExitCode.WRONG, "wrong-ring", str(error), hint)
        case WrongNode():
            return Failure(
                ExitCode.WRONG, "wrong-node", str(error), "--seed HOST:PORT, without a name, accepts any node"
            )
        case VersionMismatch():
            hint = "all nodes of a ring need versions of clusterkit that speak the same protocol"
            return Failure(ExitCode.WRONG, "wrong-protocol", str(error), hint)
        case NameConflict():
            return Failure(ExitCode.REFUSED, "name-conflict", str(error), _NAME_OF_ITS_OWN)
        case StateError():
            hint = "give each node its own --state-dir; move a damaged one away, and join through --seed"
            return Failure(ExitCode.REFUSED, "state", str(error), hint)
        case ConfigError():
            return usage(str(error), "`clusterkit start --help` shows the usage")
    return Failure(ExitCode.REFUSED, "refused", str(error))
