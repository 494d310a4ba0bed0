"""Evaluate the answer to the request ``store status`` or ``store health``.

Recovering a store can lose acknowledged writes. So only members that are known to be missing count as a lost quorum.
"""

from collections.abc import Iterable
from typing import Literal

from clusterkit.base.text import counted
from clusterkit.node.admin.replies.ring import MemberRow
from clusterkit.node.admin.replies.stores import ReplicaReport
from clusterkit.node.admin.status.results import AskedMember

_CAUSES = {
    "quorum": "{partitions} continued without {members}",
    "rollback": "{members} used a state directory that was rolled back or copied",
    "merge": "the separate stores of {members} were merged",
}


def late_members(members: Iterable[MemberRow | AskedMember]) -> set[str]:
    """Return the members that have not answered, but are not known to be down."""
    return {
        member["name"]
        for member in members
        if member["state"] == "suspect" or (member["state"] == "alive" and member.get("silent"))
    }


def with_suspects(data: ReplicaReport, members: Iterable[MemberRow | AskedMember]) -> ReplicaReport:
    """Add the field ``slow`` to ``data``: the members that the store waits for, but that may merely be late."""
    slow = sorted(late_members(members).intersection(data["waiting_for"]))
    return {**data, "slow": slow} if slow else {**data}


def silent_database(data: ReplicaReport) -> str:
    """Return the URL of the database if it has not answered, or "". ``waiting_for`` lists it like a member's name."""
    return next((name for name in data["waiting_for"] if "://" in name), "")


def is_late(data: ReplicaReport) -> bool:
    """Return whether keys are unavailable because answers are late, and not because members are missing."""
    names_nobody = data["used"] and not data["waiting_for"]
    return bool(data["unavailable"] and (names_nobody or data.get("slow") or silent_database(data)))


def judge_copies(data: ReplicaReport) -> tuple[Literal["ok", "warn", "fail"], str]:
    """Return the state and the text of the stores' row in ``clusterkit status``."""
    state, text = describe_replication(data)
    if losses := describe_losses(data):
        return "fail", f"{text}; {losses}" if state == "fail" else losses
    return state, text


def describe_losses(data: ReplicaReport) -> str:
    """Describe why acknowledged writes may be lost, and which members were refused for bringing another store.

    Return an empty string if there is neither to report.
    """
    causes = []
    for cause, text in _CAUSES.items():
        if losses := [loss for loss in data["losses"] if loss["cause"] == cause]:
            members = ", ".join(sorted({name for loss in losses for name in loss["members"]}))
            partitions = counted(sum(loss["partitions"] for loss in losses), "partition")
            causes.append(text.format(members=members, partitions=partitions))
    parts: list[str] = []
    if causes:
        parts += (
            f"acknowledged writes may be lost: {'; '.join(causes)}",
            "`clusterkit store recover --acknowledge` clears this",
        )
    if refused := data["refused"]:
        parts.append(
            f"refused for bringing another store without its quorum: {', '.join(refused)}; the log there says what to do"
        )
    return "; ".join(parts)


def describe_replication(data: ReplicaReport) -> tuple[Literal["ok", "warn", "fail"], str]:
    """Return the state of the replicas, and a sentence that explains it."""
    # Rule out the causes that only look like a lost quorum, because its remedy, a recovery, can lose writes.
    if database := silent_database(data):
        return "fail", f"the database {database} did not answer in time"
    if data.get("has_left"):
        return "fail", "this node is no longer in the ring of the replicas: join it through a seed, or meet a member"
    if is_late(data):
        late = ", ".join(data.get("slow", ())) or "their leaders"
        return "fail", f"{counted(data['unavailable'], 'partition')} unavailable: no answer from {late} in time"

    if unavailable := data["unavailable"]:
        text = f"{counted(unavailable, 'partition')} without a quorum: their keys can be neither read nor written"
        if failed := data.get("failed"):
            text += f"; the disk of {', '.join(failed)} is full or cannot be used"
        elif waiting_for := data["waiting_for"]:
            text += f"; start {', '.join(sorted(waiting_for))}, or see `clusterkit store recover`"
        return "fail", text

    # All keys are available. Now check whether they would stay so if a member stopped.
    if data["can_stop"]:
        return _describe_margin(data)
    if not (missing := data["under_replicated"]) and not data["moving"]:
        if data.get("should_survive"):
            return "warn", "no machine may fail now: too few run, some have left, or a store has only 1 or 2 copies"
        return "warn", "with fewer than 3 replicas, keys are unavailable while a member is stopped"
    partitions = f"{missing or data['moving']} of {counted(data['partitions'], 'partition')}"
    return "warn", f"not safe to stop a member: {partitions} {'under-replicated' if missing else 'still moving'}"


def _describe_margin(data: ReplicaReport) -> tuple[Literal["ok", "warn"], str]:
    """Compare the number of failures that a working store would survive with the goal of `Config.copies`."""
    text = "any one member may be stopped"
    if (goal := data.get("should_survive")) is None:
        return "ok", text
    may_fail = data["may_fail"] or 0  # a member that sends the goal sends this too
    text += f"; {counted(may_fail, 'machine')} or {'zone' if may_fail == 1 else 'zones'} may fail now"
    if missing := data["under_replicated"]:
        return "warn", f"{text}, with {counted(missing, 'partition')} under-replicated"
    if may_fail < goal:
        return "warn", f"{text}, but Config.copies asks for {goal}: add machines, or spread the members evenly"
    return "ok", text
