"""How the voters agree on one register, without a log or a leader: prepare and accept, for each key. This is pure.

Each proposal has a unique `Ballot`. A voter that has promised a ballot accepts nothing below it. To make a change, a
proposer asks a majority for promises, takes the newest state that any of them has accepted, changes it, and has a
majority accept the result. Any two majorities share a voter, so no change can miss an earlier one.

When a voter accepts a state, it also promises the next ballot to the same proposer. A node that changes a register
again, for example to release a lock, therefore needs one round trip instead of two.

Rules:

- A voter writes its slot to disk before it answers.
- A ballot is used only by its owner, and for only one value.
- A ballot begins with the epoch of the voters, so every proposal to an earlier set of voters ranks below all new ones.
- A free register is deleted only when every voter has accepted that it is free (`clusterkit.services.locks.sweeper`).

Reference: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018).
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, Self

from clusterkit.services.locks.registers import Versioned


class Ballot(NamedTuple):
    """The rank of a proposal."""

    epoch: int = 0
    number: int = 0
    proposer: str = ""

    def above(self, proposer: str, lead: int = 1) -> Self:
        """Return a higher ballot for a proposer.

        >>> Ballot(1, 5, "b").above("a")
        Ballot(epoch=1, number=6, proposer='a')
        """
        return self._replace(number=self.number + lead, proposer=proposer)


class Slot(NamedTuple):
    """One voter's state for a register."""

    promised: Ballot = Ballot()
    accepted: Ballot = Ballot()
    seen: Versioned = Versioned(0, None)


class Floor(NamedTuple):
    """The highest promise and version among the free registers that a voter has deleted.

    The promise refuses late proposals for those registers, and the version keeps their fencing tokens growing.
    """

    promised: Ballot = Ballot()
    version: int = 0

    def covering(self, slot: Slot) -> Self:
        """Return the floor after a slot has been deleted.

        >>> Floor(Ballot(1, 9, "a"), 3).covering(Slot(Ballot(1, 2, "b"), Ballot(1, 1, "b"), Versioned(4, None)))
        Floor(promised=Ballot(epoch=1, number=9, proposer='a'), version=4)
        """
        return self._replace(promised=max(self.promised, slot.promised), version=max(self.version, slot.seen.version))

    def fill(self, slot: Slot | None, voter: str) -> Slot:
        """Return the slot to use for a register whose stored ``slot`` may be missing (None) or have only a promise.

        Such a register may have been deleted, so it gets the floor's version. A slot with an accepted state is returned
        unchanged.

        Voters have different floors. Each therefore claims to have accepted its floor under a ballot of its own, below
        all real ones, so that a reader must first get a majority to accept one version.

        >>> slots = [Floor(Ballot(1, 9, "a"), 3).fill(None, voter) for voter in "xy"]
        >>> slots[0].seen, is_chosen(slots), Floor().fill(None, "x") == Slot()
        (Versioned(version=3, value=None), False, True)
        """
        slot = slot or Slot(self.promised)
        if slot.accepted != Ballot() or self == Floor():
            return slot
        return Slot(slot.promised, Ballot(0, 0, voter), Versioned(self.version, None))


def parse_vote(packed: Sequence[Any]) -> tuple[bool, Slot]:
    """Parse a voter's answer: whether it agrees, and its slot.

    >>> parse_vote([True, [0, 0, ""], [0, 0, ""], [0, None]]) == (True, Slot())
    True
    """
    agrees, promised, accepted, seen = packed
    return agrees, Slot(Ballot(*promised), Ballot(*accepted), Versioned(*seen))


def promise(slot: Slot, ballot: Ballot) -> Slot | None:
    """Return ``slot`` with ``ballot`` promised, or None if the slot has already promised that ballot or a higher one.

    >>> promise(Slot(), Ballot(1, 1, "a")).promised
    Ballot(epoch=1, number=1, proposer='a')
    >>> promise(Slot(promised=Ballot(1, 1, "b")), Ballot(1, 1, "a"))
    """
    return slot._replace(promised=ballot) if ballot > slot.promised else None


def accept(slot: Slot, ballot: Ballot, seen: Versioned) -> Slot | None:
    """Return the slot of a voter that accepts the state ``seen``, or None if ``slot`` has promised a higher ballot.

    The new slot also promises the next ballot to the same proposer.
    """
    return Slot(ballot.above(ballot.proposer), ballot, seen) if ballot >= slot.promised else None


def newest(slots: Sequence[Slot]) -> Slot:
    """Return the slot whose state was accepted under the highest ballot."""
    return max(slots, key=lambda slot: slot.accepted)


def is_chosen(slots: Sequence[Slot]) -> bool:
    """Return whether all ``slots``, which come from a majority of the voters, have accepted the same ballot.

    If so, their state is chosen, and no later state had been chosen when the voters were asked.
    """
    return len({slot.accepted for slot in slots}) == 1
