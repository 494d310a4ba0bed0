"""Asks all members which partitions they have, without changing anything."""

import asyncio
from collections import defaultdict
from typing import NamedTuple

from clusterkit.errors import MessageTooLarge
from clusterkit.store.protocol.catalog import recorded_parts, records_of
from clusterkit.store.protocol.messages import Survey
from clusterkit.store.protocol.placement import CATALOG, MAX_COPIES, PARTITIONS
from clusterkit.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.store.protocol.tally import Tally
from clusterkit.store.replication.member import StoreMember

_TIMEOUT = 2.0  # seconds
_ALL = (CATALOG, *range(PARTITIONS, (MAX_COPIES + 1) * PARTITIONS))


class Census(NamedTuple):
    """The partitions, as far as the members that answered know them."""

    tallies: dict[int, Tally]
    """Every partition that any of them knows, or that this member's catalog records."""
    silent: list[str]
    """The replicas that may have data and have not answered: members of the ring, and voters that are outside it."""
    blocked: list[int]
    """The partitions that cannot elect a leader."""


async def _survey(member: StoreMember, replica: str, parts: list[int]) -> dict[int, ReplicaStatus]:
    """Return the statuses of a replica, asking for half of them at a time if they exceed the limit of a message."""
    try:
        return dict(await member.ask(replica, Survey(parts), _TIMEOUT))
    except MessageTooLarge:
        if len(parts) < 2:
            raise
        return await _survey(member, replica, parts[::2]) | await _survey(member, replica, parts[1::2])


async def take_census(member: StoreMember, *, only_unrecorded: bool = False) -> Census:
    """Ask every member that can be reached about all partitions, or about those without a record. O(members + partitions)."""
    skipped = {CATALOG, *recorded_parts(member.catalog)} if only_unrecorded else set()
    asked = member.view.reachable(member.view.peers)
    wanted = [part for part in _ALL if part not in skipped]
    replies = await asyncio.gather(*(_survey(member, replica, wanted) for replica in asked), return_exceptions=True)
    answers = {replica: reply for replica, reply in zip(asked, replies, strict=True) if isinstance(reply, dict)}
    found: defaultdict[int, dict[str, ReplicaStatus]] = defaultdict(dict)
    for replica, statuses in answers.items():
        for part, status in statuses.items():
            found[part][replica] = status
    view, catalog = member.view, member.catalog
    parts = dict.fromkeys(part for part in (*found, *recorded_parts(catalog)) if part not in skipped)
    empty = dict.fromkeys(answers, Replica().status)  # a voter that knows nothing yet still counts towards a quorum
    tallies = {part: Tally(empty | found[part], records_of(catalog, part)) for part in parts}
    if CATALOG not in (*tallies, *skipped) and catalog is not None and catalog.sets:
        tallies[CATALOG] = Tally({}, [catalog.status])
    absent = [voter for tally in tallies.values() for voter in tally.missing() if not view.is_reachable(voter)]
    silent = dict.fromkeys([*view.silent(answers), *(voter for voter in absent if not view.is_lost(voter))])
    blocked = [part for part, tally in tallies.items() if tally.is_blocked(view)]
    return Census(tallies, list(silent), blocked)
