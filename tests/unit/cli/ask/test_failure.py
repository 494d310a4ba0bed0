"""Every error of a command has its exit code, one line and a hint."""

import ssl

import pytest

from clusterkit.cli.ask.failure import ExitCode, not_found, of_answer, of_request, of_start
from clusterkit.errors import (
    AddressError,
    AlreadyInRing,
    AuthFailed,
    CallTimeout,
    ClusterError,
    InvalidChecksum,
    JoinError,
    JoinTimeout,
    ListenError,
    MailboxFull,
    MessageTooLarge,
    NameConflict,
    NodeDown,
    NoQuorum,
    NoSuchMethod,
    NoSuchServer,
    NotInRing,
    PeerFull,
    ProtocolError,
    RemoteError,
    UnknownKey,
    UnknownNode,
    UnsupportedPayload,
    UsageError,
    VersionMismatch,
    WrongNode,
    WrongRing,
)


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (ConnectionRefusedError(111, "Connection refused"), ExitCode.UNREACHABLE),
        (OSError(113, "No route to host"), ExitCode.UNREACHABLE),
        (ssl.SSLError(1, "TLS with 127.0.0.1:7022 failed: its certificate is not accepted"), ExitCode.COOKIE),
        (NodeDown("gone"), ExitCode.UNREACHABLE),
        (TimeoutError("no answer within 3 s"), ExitCode.TIMEOUT),
        (CallTimeout("no answer"), ExitCode.TIMEOUT),
        (AuthFailed("closed after our proof"), ExitCode.COOKIE),
        (WrongNode("dialled 'x', but 'y' answered"), ExitCode.WRONG),
        (WrongRing("another"), ExitCode.WRONG),
        (VersionMismatch("2"), ExitCode.WRONG),
        (ProtocolError("garbage"), ExitCode.WRONG),
        (InvalidChecksum("bad"), ExitCode.WRONG),
        (AddressError("no port"), ExitCode.USAGE),
        (PeerFull("full"), ExitCode.REFUSED),
        (MailboxFull("full"), ExitCode.REFUSED),
    ],
)
def test_request_errors_map_to_exit_codes(error: OSError | ClusterError, exit_code: ExitCode) -> None:
    failure = of_request(error, "127.0.0.1:7022", 5.0)
    assert failure.exit_code is exit_code
    assert "127.0.0.1:7022" in failure.message or exit_code is ExitCode.USAGE
    assert failure.hint or isinstance(error, OSError)


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (ListenError("in use"), ExitCode.REFUSED),
        (NameConflict("taken"), ExitCode.REFUSED),
        (AuthFailed("closed"), ExitCode.COOKIE),
        (WrongRing("another"), ExitCode.WRONG),
        (VersionMismatch("2"), ExitCode.WRONG),
        (AddressError("no port"), ExitCode.USAGE),
    ],
)
def test_start_errors_map_to_exit_codes(error: ClusterError, exit_code: ExitCode) -> None:
    failure = of_start(error)
    assert failure.exit_code is exit_code
    assert failure.hint


@pytest.mark.parametrize(
    ("error", "exit_code", "code"),
    [
        (AlreadyInRing("in ring 'a': `await node.ring.leave()` first"), ExitCode.REFUSED, "already-in-ring"),
        (NotInRing("the seed is not in a ring"), ExitCode.REFUSED, "not-in-ring"),
        (NameConflict("taken"), ExitCode.REFUSED, "name-conflict"),
        (AuthFailed("another cookie"), ExitCode.COOKIE, "cookie"),
        (WrongNode("another"), ExitCode.WRONG, "wrong-node"),
        (WrongRing("another"), ExitCode.WRONG, "wrong-cluster"),
        (VersionMismatch("2"), ExitCode.WRONG, "wrong-protocol"),
        (ProtocolError("garbage"), ExitCode.WRONG, "wrong-protocol"),
        (JoinTimeout("no seed"), ExitCode.TIMEOUT, "timeout"),
        (NoQuorum("b did not answer; it may have happened: `retry=error` repeats it"), ExitCode.TIMEOUT, "no-quorum"),
        (CallTimeout("no answer of a third"), ExitCode.TIMEOUT, "timeout"),
        (NodeDown("a third is down"), ExitCode.UNREACHABLE, "unreachable"),
        (JoinError("connection refused"), ExitCode.UNREACHABLE, "unreachable"),
        (OSError(113, "No route to host"), ExitCode.UNREACHABLE, "unreachable"),
        (NoSuchServer("no cache"), ExitCode.REFUSED, "not-found"),
        (UnknownKey("k"), ExitCode.REFUSED, "not-found"),
        (AddressError("no port"), ExitCode.USAGE, "usage"),
        (UsageError("not now"), ExitCode.REFUSED, "refused"),
        (RemoteError("ZeroDivisionError", "oh"), ExitCode.REFUSED, "refused"),
    ],
)
def test_errors_raised_on_the_node_map_to_exit_codes_and_hints(
    error: OSError | ClusterError, exit_code: ExitCode, code: str
) -> None:
    error.add_note("raised by clusterkit.command.join on alpha@127.0.0.1:7022")
    failure = of_answer(error, "alpha", "127.0.0.1:7022", 5.0)
    assert (failure.exit_code, failure.code, "`" in failure.message) == (exit_code, code, False)
    assert failure.message.startswith("alpha reports: ")
    assert "await" not in failure.message
    assert failure.hint


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (CallTimeout("no answer", node="alpha"), "timeout"),
        (NodeDown("lost", node="alpha"), "unreachable"),
        (NoSuchMethod("no handler 'check'", node="alpha"), "wrong-protocol"),
        (NoSuchServer("no server", node="alpha"), "wrong-protocol"),
    ],
)
def test_error_in_reaching_the_node_is_reported_with_its_address(error: ClusterError, code: str) -> None:
    failure = of_answer(error, "alpha", "127.0.0.1:7022", 5.0)
    assert failure.code == code
    assert "127.0.0.1:7022" in failure.message


def test_unsendable_argument_is_a_usage_error() -> None:
    for error in (UnsupportedPayload("args[0]: an int of 97 bits"), MessageTooLarge("2 MiB")):
        failure = of_answer(error, "alpha", "127.0.0.1:7022", 5.0)
        assert (failure.exit_code, failure.code) == (ExitCode.USAGE, "usage")
        assert failure.message == f"cannot send the arguments: {error}"


def test_unknown_member_hint_lists_the_known_members() -> None:
    error = UnknownNode("no member is named 'brva'")
    failure = not_found(error, "alpha", ["alpha", "brva"], ["alpha", "bravo"])
    assert (failure.exit_code, failure.code) == (ExitCode.REFUSED, "not-found")
    assert failure.message == "no member is named 'brva', according to alpha"
    assert failure.hint == "did you mean 'bravo'? 2 members are known: alpha, bravo"
    assert not_found(error, "alpha", ["x"], ["alpha"]).hint == "1 member is known: alpha"
    many = not_found(error, "alpha", ["x"], [f"n{number}" for number in range(30)]).hint
    assert many.startswith("30 members are known: n0, ")
    assert many.endswith("n11, ...")
    assert "clusterkit members" in not_found(error, "alpha", ["x"], []).hint


@pytest.mark.parametrize(
    ("message", "hint"),
    [
        ("database sqlite:////a b/s.db did not answer in time", "check that the database"),
        ("database postgresql://db/shop accepts no writes, because it is read-only", "writable"),
        ("b did not answer", "replicas"),
    ],
)
def test_the_hint_for_no_quorum_fits_the_storage(message, hint):
    error = NoQuorum(message)
    error.add_note("raised by clusterkit.command.store on alpha@127.0.0.1:7022")
    assert hint in of_answer(error, "alpha", "127.0.0.1:7022", 5.0).hint
