"""How a store keeps the abandoned copies of a repeated write from taking effect. This module is pure.

All copies of a write have one id. Before it repeats a write, a sender asks about that id. The query creates a
*ticket*, a hidden number that only rises and that lasts a day. From then on each decision is recorded there:

- After a success the ticket is `FINISHED`, and no further copy changes anything. That includes a delete of a missing
  key, and a write that is no longer among the recent ones.
- A *claim* is a put that expects a missing key. Each conflict with a value adds one to its ticket, and from then on a
  claim with that id must name the ticket's number. A caller that still waits learns the number, and claims again.
- A stale fencing token needs no record, because it stays stale. A write that expects the version of a value needs no
  ticket, because versions never return.

A query never lowers a ticket, so it may arrive late or come from a member that only relays the write.
"""

from typing import Final

from clusterkit.services.store.protocol.operations import CONFLICT, OK, KeyOperation, Outcome

NO_TICKET: Final = 0
OPEN: Final = 1
FINISHED: Final = 2**62
TICKET_TTL: Final = 86_400.0  # seconds
_MISSING = "clusterkit.missing."  # no version of a value begins like this


class SharedWrite(KeyOperation):
    """A write of which other processes may have copies. A database checks the tickets of only these writes."""

    __slots__ = ()


class RepeatedWrite(SharedWrite):
    """A repeated write whose query is made by the member that relays it, so that later writes cannot overtake it."""

    __slots__ = ()


def expects_value(version: str | None) -> bool:
    """Return whether a write with this ``version`` can only replace one particular value."""
    return version is not None and version != "" and not version.startswith(_MISSING)


def needs_ticket(operation: KeyOperation) -> bool:
    """Return whether a late copy of an operation could change something."""
    if operation.kind == "put":
        return not expects_value(operation.version)
    return operation.kind == "delete" and operation.version is None


def query_about(write: KeyOperation) -> KeyOperation:
    """Return the operation that asks whether ``write`` was applied.

    If the write needs a ticket, the query carries the write's kind as its ``version``, which creates the ticket.
    """
    kind = write.kind if needs_ticket(write) else None
    return KeyOperation("fence", write.part, write.key, version=kind, request=write.request)


def opens_ticket(operation: KeyOperation) -> bool:
    """Return whether an operation is a query that creates a ticket."""
    return operation.kind == "fence" and operation.version is not None


def apply_ticket(operation: KeyOperation, ticket: int) -> KeyOperation:
    """Return ``operation`` as it must be evaluated, given its ``ticket``. Only a claim is changed.

    A claim that names the current ticket expects a missing key. An outdated claim gets a version that no key has, so
    that it causes a conflict.
    """
    if not _is_claim(operation):
        return operation
    if operation.version == _missing_version(ticket):
        return operation._replace(version="")
    return operation._replace(version=_MISSING)


def record_outcome(operation: KeyOperation, ticket: int, outcome: Outcome) -> tuple[Outcome, int]:
    """Return the answer to an operation, and the ticket that must be committed before that answer is sent."""
    if opens_ticket(operation):
        return outcome, FINISHED if outcome.version else max(ticket, OPEN)
    if operation.kind == "fence" or ticket in (NO_TICKET, FINISHED):
        return outcome, ticket
    if outcome.code == OK:
        return outcome, FINISHED
    if outcome.code != CONFLICT:
        return outcome, ticket
    if outcome.packed is None:
        return outcome._replace(ttl=ticket), ticket
    return outcome, ticket + 1


def next_claim(write: KeyOperation, outcome: Outcome) -> KeyOperation | None:
    """Return the claim to send next if ``write`` was refused only because of its ticket, and otherwise None.

    The new claim may be sent only by a caller that is still waiting for the write.
    """
    if outcome.code != CONFLICT or outcome.packed is not None or not _is_claim(write):
        return None
    return write._replace(version=_missing_version(int(outcome.ttl or NO_TICKET)))


def _is_claim(operation: KeyOperation) -> bool:
    return operation.kind == "put" and operation.version is not None and not expects_value(operation.version)


def _missing_version(ticket: int) -> str:
    return f"{_MISSING}{ticket}" if ticket > OPEN else ""
