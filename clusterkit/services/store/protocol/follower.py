"""The follower's role: a replica handles the requests of leaders and candidates. Pure.

These functions change replicas and return the reply. The reply must not leave before the changes are on disk: that is what
makes a promise or an acknowledgement survive a crash.
"""

from collections.abc import Callable, Iterable

from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.entries import Change, Term, from_fields
from clusterkit.services.store.protocol.messages import Adopt, Append, TermRefusal
from clusterkit.services.store.protocol.operations import KeyOperation, confirmation
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import voters_of
from clusterkit.services.store.protocol.records import change_of, records_in, unpack_rows
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus


def live_leader(context: Context, replica: Replica) -> str:
    """Return the leader that ``replica`` follows, or "" if the replica needs a new leader.

    A leader counts only if it is this member or one of the partition's voters.
    """
    leader = replica.leader
    return leader if leader == context.me or (leader and leader in voters_of(replica.sets)) else ""


def promise(
    context: Context, part: int, ballot: tuple[int, str], depose: Callable[[int], object], *, insist: bool
) -> ReplicaStatus | TermRefusal:
    """Promise to accept no term of ``part`` before ``ballot``, and return the replica's status or a `TermRefusal`.

    The replica refuses if it has promised a later term. Unless the candidate sets ``insist``, it also refuses while it
    follows another live leader, so that a member with a bad link cannot disturb a working partition. ``depose`` ends
    this member's own leadership of a partition.
    """
    replica, candidate = context.replica(part), ballot[1]
    if not insist and (leader := live_leader(context, replica)) not in ("", candidate):
        return TermRefusal(replica.term.number, leader)
    if ballot < replica.promised:
        return TermRefusal(*replica.promised)
    if ballot > replica.promised:
        depose(part)
        replica.promised, replica.leader, replica.candidate_seen_at = ballot, "", context.now
        context.changed(part)
        context.to_review[part] = None
    return replica.status


def adopt(context: Context, request: Adopt, depose: Callable[[int], object]) -> list[int]:
    """Follow the sender of an `Adopt`, and return the partitions that refuse.

    A partition refuses if it has promised a later term, or is not at the position that the leader expects.

    The term changes together with all missing changes. So a replica that reports a term has everything that its leader had
    when it was elected, which is what lets elections compare terms before positions.
    """
    refused = []
    for part, number, branch, last, records in request.suffixes:
        replica, term = context.replica(part), Term(number, request.leader, branch)
        if term.ballot < replica.promised or replica.last != last:
            refused.append(part)
            continue
        depose(part)
        replica.adopt(term)
        replica.is_released = False
        context.changed(part)
        context.to_review[part] = None
        for record in records_in(records):
            _apply(context, part, replica, change_of(record, term, context.now))
    return refused


def append(context: Context, request: Append) -> tuple[list[int], bool]:
    """Apply the changes in a leader's `Append` request to this member's replicas.

    Return the partitions that refuse their changes or do not follow this leader, and whether the request had any
    changes.
    """
    refused: dict[int, None] = {}
    replicas, now, leader = context.replicas, context.now, request.leader

    # The first row has pairs of a partition and a term number, for which the leader only asks for a confirmation.
    confirmed, *records = unpack_rows(request.rows)
    for part, number in zip(confirmed[::2], confirmed[1::2], strict=True):
        replica = replicas.get(part)
        if replica is None or not replica.follows(number, leader):
            refused[part] = None
        else:
            replica.leader = leader

    # A change applies only directly after the stamp `before`, so a lost message never leaves a gap.
    for record in records:
        part, number, before, key, stamp, value, ttl, write_id, rare = record
        replica = replicas.get(part)
        if replica is None or replica.last.stamp != before or not replica.follows(number, leader):
            refused[part] = None
        elif rare is None and value is not None:  # a plain put, which needs no `Change` object
            replica.put(key, value, stamp, None if ttl is None else now + ttl, write_id, now)
            context.changed(part, key)
        else:
            _apply(context, part, replica, change_of(record, replica.term, now))
    return list(refused), bool(records)


def confirm_read(context: Context, operation: KeyOperation) -> KeyOperation:
    """Add this member's confirmation of its leader to a read that is about to be sent. Return other operations unchanged.

    A confirmation holds only for reads that began before it was made, so it must never be kept for later ones.
    """
    replica = context.replicas.get(operation.part) if operation.kind == "get" else None
    if replica is None or replica.promised != replica.term[:2]:
        return operation
    return from_fields(KeyOperation, (*operation[:5], confirmation(replica.term, context.me), b"", operation.fence))


def _apply(context: Context, part: int, replica: Replica, change: Change) -> None:
    replica.apply(change, context.now)
    context.changed(part, change.key)
    if not change.key:
        context.to_review[part] = None


def release(context: Context, parts: Iterable[int], *, keep: bool) -> None:
    """Mark this member's replicas of ``parts`` as released, and delete their data where that is safe.

    Partitions that this member still votes in or leads are skipped. Data on disk is deleted only if ``keep`` is False
    and the partition has its full number of replicas on other disks. The catalog is never deleted.
    """
    for part in parts:
        replica = context.replicas.get(part)
        if replica is None or context.me in voters_of(replica.sets) or replica.leader == context.me:
            continue
        replica.is_released = True
        context.to_review[part] = None
        if part == CATALOG:
            continue
        replica.leader = ""
        disks = [voter for voter in voters_of(replica.sets) if context.view.is_durable(voter)]
        if context.is_durable and (keep or len(replica.sets) > 1 or len(disks) < context.copies(part)):
            continue
        delete(context, part)


def delete(context: Context, part: int) -> None:
    """Delete all entries of the replica of ``part``. It stays as a tombstone, with its promise and configuration."""
    replica = context.replicas[part]
    keys = list(replica.entries)
    replica.clear()
    for key in ("", *keys):
        context.changed(part, key)
