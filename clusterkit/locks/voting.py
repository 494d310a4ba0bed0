"""How some voters agree on one register, without a log and without a leader: prepare and accept, for each key. Pure.

A proposal has a `Ballot`, which no other proposal has. A voter promises a ballot, and then accepts nothing below it. A change asks
a majority for promises, takes the newest state that any of them has accepted, changes it, and has it accepted by a majority.
Any two majorities share a voter, so no change can miss an earlier one.

With what it accepts, a voter promises the next ballot to the same proposer. So a node that changes a register again, as it
does to give a lock back, needs one question and not two.

Rules:

- A voter has its slot on disk before it answers.
- Only the owner of a ballot uses it, for one value.
- A ballot begins with the epoch of the voters: what was proposed to earlier voters is older than anything that is proposed now.

Reference: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018).
"""

from collections.abc import Sequence
from typing import NamedTuple, Self

from clusterkit.locks.registers import Versioned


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
    """What one voter has of a register."""

    promised: Ballot = Ballot()
    accepted: Ballot = Ballot()
    seen: Versioned = Versioned(0, None)


def promise(slot: Slot, ballot: Ballot) -> Slot | None:
    """Promise a ballot; None if it is not above the promised one.

    >>> promise(Slot(), Ballot(1, 1, "a")).promised
    Ballot(epoch=1, number=1, proposer='a')
    >>> promise(Slot(promised=Ballot(1, 1, "b")), Ballot(1, 1, "a"))
    """
    return slot._replace(promised=ballot) if ballot > slot.promised else None


def accept(slot: Slot, ballot: Ballot, seen: Versioned) -> Slot | None:
    """Accept a state, and promise the next ballot to the same proposer; None if a higher one is promised."""
    return Slot(ballot.above(ballot.proposer), ballot, seen) if ballot >= slot.promised else None


def newest(slots: Sequence[Slot]) -> Slot:
    """Return the slot that was accepted last."""
    return max(slots, key=lambda slot: slot.accepted)


def is_chosen(slots: Sequence[Slot]) -> bool:
    """Return whether a majority that answered has one state: then no later one can have been chosen before the question."""
    return len({slot.accepted for slot in slots}) == 1
