"""Bugs to plant in shards. `BUGS` has the arguments of ``plants.setattr`` for each."""

from contextlib import suppress

from clusterkit import CallError
from clusterkit.core.gossip.evidence import Evidence
from clusterkit.services.shards import tables
from clusterkit.services.shards.drafts import Draft, Drafts, Witness
from clusterkit.services.shards.handle import _Attempts
from clusterkit.services.shards.rows import RowCodec
from clusterkit.services.shards.server import Server
from clusterkit.services.store import partitions
from clusterkit.services.store.partitions import Partitions
from clusterkit.services.store.protocol.operations import OK, Outcome
from clusterkit.services.store.replication.member import StoreMember


def always(value):
    """Return a property that ignores assignments."""
    return property(lambda _: value, lambda *_: None)


def write_without_version(store, kind, slot, key, packed, _version, *rest, submit=Partitions.submit):
    submit(store, kind, slot, key, packed, None, *rest)


def confirming(*kinds, submit=Partitions.submit):
    """Return a `Partitions.submit` that reports success for these operations, whichever version the row has."""

    def submit_and_confirm(store, kind, slot, key, packed, version, timeout, done):
        def confirm(outcome):
            if kind in kinds and isinstance(outcome, Outcome):
                outcome = outcome._replace(code=OK, version=version if kind == "get" else outcome.version)
            done(outcome)

        submit(store, kind, slot, key, packed, version, timeout, confirm)

    return submit_and_confirm


async def confirm_scans_alone(member, operations, timeout, decide=StoreMember.decide):
    if timeout == partitions._QUICK and not any(operation.key for operation in operations):
        return [Outcome(OK) for _ in operations]
    return await decide(member, operations, timeout)


def answer_errors_immediately(server, job, finish=Server.finish_call):
    if job.failure is None:
        finish(server, job)
    else:
        server._answer(job, True)


def repeat_the_whole_scan(server, job, verdicts, answer=Server._answer_scan):
    if False in verdicts.values():
        server._answer(job, False)
    else:
        answer(server, job, verdicts)


async def repeat_after_any_error(attempts, *arguments, make=_Attempts.make):
    with suppress(CallError):
        return await make(attempts, *arguments)


def count_as_just_read(server, job, finish=Server.finish_call):
    job.is_read_for_it = True
    finish(server, job)


def ignore_leaving(node, rank_of=tables.rank_of):
    return 0 if node.ring.own_metadata.is_leaving else rank_of(node)


async def skip_the_last_row(store, *arguments, scan=Partitions.scan, **options):
    batch = await scan(store, *arguments, **options)
    batch.cells.pop(batch.last, None)
    return batch


async def repeat_the_last_row(store, *arguments, scan=Partitions.scan, **options):
    batch = await scan(store, *arguments, **options)
    if batch.last and len(batch.cells) > 1:
        batch.last = sorted(batch.cells)[-2]
    return batch


BUGS = {
    "a write ignores the version": (Partitions, "submit", write_without_version),
    "a conflict counts as written": (Partitions, "submit", confirming("put", "delete")),
    "a read ignores the version": (Partitions, "submit", confirming("get")),
    "a void draft continues": (Draft, "is_void", always(False)),
    "a scan is not confirmed": (StoreMember, "decide", confirm_scans_alone),
    "an error is not confirmed": (Server, "finish_call", answer_errors_immediately),
    "a call that may have run is repeated": (_Attempts, "make", repeat_after_any_error),
    "a scan repeats written rows": (Server, "_answer_scan", repeat_the_whole_scan),
    "a leaving member takes calls": (tables, "rank_of", ignore_leaving),
    "a restart without seeds creates a store": (Evidence, "may_be_known", always(False)),
    "a change in place is missed": (RowCodec, "is_unchanged", lambda *_: True),
    "a scan ignores newer drafts": (Drafts, "witness", lambda _: Witness({})),
    "every draft counts as just read": (Server, "finish_call", count_as_just_read),
    "a cursor skips a row": (Partitions, "scan", skip_the_last_row),
    "a cursor repeats a row": (Partitions, "scan", repeat_the_last_row),
}


def plant(plants, bug: str) -> None:
    """Plant one of `BUGS`. A property replaces a field of the instances, which their class may lack."""
    owner, name, replacement = BUGS[bug]
    plants.setattr(owner, name, replacement, raising=not isinstance(replacement, property))
