"""A record for each address that a node dials as a seed. This module is pure.

`clusterkit.core.gossip.seeds` records here how its dials end. Only `SeedTable` writes the records.
"""

from collections import defaultdict
from dataclasses import dataclass
from itertools import count
from math import inf
from typing import NamedTuple

from clusterkit.base.identity import format_host_port
from clusterkit.core.gossip.formation import SeedReport, SeedState, machine_of
from clusterkit.errors import AuthFailed, ClusterError, EncryptionRequired, JoinError

DNS_SCHEME = "dns+tcp://"
LOOPS = 20  # dials in a row; a balancer that picks one of two nodes at random does that once in a million times
_EXPECTED_FOR = 3.0  # seconds in which a slow seed may still bring further members
_REFUSED_WITHIN = 1.0  # seconds for which a refused connection remains evidence once the next dial has begun


class SeedAddress(NamedTuple):
    """One address to dial, and the seed that it comes from."""

    text: str
    name: str | None
    host: str
    port: int

    @property
    def shown(self) -> str:
        """The seed as text for messages, followed by the resolved address if the seed is a ``dns+tcp://`` name.

        >>> SeedAddress("dns+tcp://members.example:7022", None, "10.0.0.1", 7022).shown
        'dns+tcp://members.example:7022 (10.0.0.1:7022)'
        """
        where = format_host_port(self.host, self.port)
        return f"{self.text} ({where})" if self.text.startswith(DNS_SCHEME) else self.text


@dataclass(slots=True)
class SeedRecord:
    """The facts about one address. A rank says in which order the addresses got an outcome or a refusal."""

    is_dialling: bool = False  # a task is dialling it; there is at most one such task
    name: str = ""  # the node that was last known to be there
    outcome: OSError | ClusterError | None = None  # the last error; None after a success, and during the first dial
    outcome_rank: int = 0  # 0 if it has no outcome at all
    refusal: JoinError | None = None  # the last refusal that is not `retryable`
    refusal_rank: int = 0
    was_rejected_early: bool = False  # it rejected the cookie or the encryption while this node was starting
    closed_until: float | None = None  # until when the last refused connection is evidence; None if it was not refused
    expected_name: str = ""  # the node that has answered, or that must answer
    expected_until: float = 0.0  # until when it may still become a member; 0 before the first dial
    is_certainly_own: bool = False
    loops: int | None = None  # how many dials in a row have led back to this node; None if none ever has

    @property
    def is_own(self) -> bool:
        """Whether the address counts as this node's own."""
        return self.is_certainly_own or (self.loops or 0) >= LOOPS


class SeedTable:
    """A record for each address about which something is known."""

    def __init__(self) -> None:
        self._records: defaultdict[SeedAddress, SeedRecord] = defaultdict(SeedRecord)
        self._ranks = count(1)

    def __getitem__(self, address: SeedAddress) -> SeedRecord:
        return self._records.get(address) or SeedRecord()

    @property
    def is_dialling(self) -> bool:
        """Whether any address is being dialled."""
        return any(record.is_dialling for record in self._records.values())

    @property
    def is_seed(self) -> bool:
        """Whether this node is among its own seeds."""
        return any(record.is_certainly_own or record.loops is not None for record in self._records.values())

    @property
    def outcomes(self) -> dict[SeedAddress, OSError | ClusterError | None]:
        """The outcomes, in the order of their ranks."""
        addresses = [address for address, record in self._records.items() if record.outcome_rank]
        addresses.sort(key=lambda address: self[address].outcome_rank)
        return {address: self[address].outcome for address in addresses}

    @property
    def answering(self) -> list[SeedAddress]:
        """The seeds whose last dial has succeeded or is still in progress."""
        return [address for address, error in self.outcomes.items() if error is None]

    @property
    def first_refusal(self) -> JoinError | None:
        """The refusal of the seed that has been refusing this node for the longest time."""
        refusing = [record for record in self._records.values() if record.refusal is not None]
        return min(refusing, key=lambda record: record.refusal_rank).refusal if refusing else None

    def report(self, address: SeedAddress, problem: str, now: float, *, is_member: bool) -> SeedReport:
        """Return what is known about ``address`` as a `SeedReport`, which the rules for creating a store use."""
        record = self[address]
        report = SeedReport(address.shown, machine_of(address.host, address.port), SeedState.UNKNOWN, problem)
        if record.is_own or is_member:
            return report._replace(state=SeedState.MEMBER)
        if isinstance(record.refusal, (AuthFailed, EncryptionRequired)):
            is_late = not record.was_rejected_early
            differs = isinstance(record.refusal, EncryptionRequired)
            return report._replace(state=SeedState.REJECTS, is_late=is_late, has_other_encryption=differs)
        if record.closed_until is not None and now < record.closed_until:
            return report._replace(state=SeedState.REFUSES)
        return report

    def note_own(self, address: SeedAddress) -> None:
        """Record that an address is certainly this node's."""
        self._records[address].is_certainly_own = True

    def note_member(self, address: SeedAddress, name: str) -> None:
        """Record that a live member is at an address."""
        record = self._records[address]
        record.name, record.closed_until = name, None
        self.clear_outcome(address)

    def start_dialling(self, address: SeedAddress, now: float) -> None:
        """Record that a task has begun to dial an address. The results of earlier tasks remain."""
        record = self._records[address]
        record.is_dialling = True
        self.set_outcome(address, record.outcome)
        if not record.expected_until:
            record.expected_name, record.expected_until = address.name or "", now + _EXPECTED_FOR

    def stop_dialling(self, address: SeedAddress) -> None:
        """Record that the task that was dialling ``address`` has ended."""
        self._records[address].is_dialling = False
        self._drop_if_blank(address)

    def note_attempt(self, address: SeedAddress, now: float) -> None:
        """Record the start of a dial. A refused connection now remains evidence only for a moment."""
        if self[address].closed_until is not None:
            self._records[address].closed_until = now + _REFUSED_WITHIN

    def note_answer(self, address: SeedAddress, name: str, now: float, *, is_linked: bool) -> None:
        """Record a successful dial. ``is_linked`` says whether the link to that node is open already."""
        record = self._records[address]
        record.name, record.closed_until = name, None
        record.expected_name, record.expected_until = name, now + _EXPECTED_FOR
        self.clear_refusal(address)
        self.set_outcome(address, None)
        if record.loops is not None and is_linked:  # a further member is not to be expected from this dial
            self.clear_outcome(address)

    def count_loop(self, address: SeedAddress) -> int:
        """Count a dial that has led back to this node, and return the number of such dials in a row."""
        record = self._records[address]
        record.loops = (record.loops or 0) + 1
        return record.loops

    def end_loops(self, address: SeedAddress) -> None:
        """Record that a dial has not led back to this node."""
        if self[address].loops is not None:
            self._records[address].loops = 0

    def set_closed(self, address: SeedAddress, *, is_closed: bool) -> None:
        """Record whether the machine has answered that nothing listens at an address."""
        self._records[address].closed_until = inf if is_closed else None

    def set_outcome(self, address: SeedAddress, error: OSError | ClusterError | None) -> None:
        """Record an outcome. If the address had an outcome before, it keeps its rank."""
        record = self._records[address]
        record.outcome = error
        record.outcome_rank = record.outcome_rank or next(self._ranks)

    def clear_outcome(self, address: SeedAddress) -> None:
        """Forget the outcome of the last dial of ``address``, so that it counts neither as answering nor as failed."""
        record = self._records[address]
        record.outcome, record.outcome_rank = None, 0

    def set_refusal(self, address: SeedAddress, error: JoinError, *, is_early: bool = False) -> None:
        """Record a refusal. If the address had a refusal before, it keeps its rank."""
        record = self._records[address]
        record.refusal = error
        record.refusal_rank = record.refusal_rank or next(self._ranks)
        if is_early and isinstance(error, (AuthFailed, EncryptionRequired)):
            record.was_rejected_early = True

    def clear_refusal(self, address: SeedAddress) -> None:
        """Record that no node at an address refuses this node any more."""
        record = self._records[address]
        record.refusal, record.refusal_rank = None, 0

    def forget(self, address: SeedAddress) -> None:
        """Forget an address that is no longer listed, except for its task and the facts that never expire."""
        old = self[address]
        self._records[address] = SeedRecord(
            is_dialling=old.is_dialling,
            is_certainly_own=old.is_certainly_own,
            was_rejected_early=old.was_rejected_early,
        )
        self._drop_if_blank(address)

    def _drop_if_blank(self, address: SeedAddress) -> None:
        if self._records[address] == SeedRecord():
            del self._records[address]
