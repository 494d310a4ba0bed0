"""`Sweeper`: deletes free registers from the voters' files, so that unused lock names do not take space forever.

A voter cannot simply delete a free register: another voter may still have an older state, which would come back. So a
sweep runs one proposal for a batch of registers, and needs every voter instead of a majority:

1. All voters promise a new ballot.
2. All voters accept the newest state of each register under that ballot. No older state is left anywhere.
3. Each voter deletes the registers that are still free under that ballot, and raises its floor
   (`clusterkit.services.locks.voting.Floor`).

A name takes about 200 bytes on each voter, and a sweep begins once 500 names are free.
A sweep may stop at any point, and several may run concurrently. While a voter is down, nothing is deleted.

Reference: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018), section 3.1.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import count
from typing import Any

from clusterkit.runtime import entropy
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.voting import Ballot, Slot, newest, parse_vote

_BATCH = 100  # registers in one transaction, during which a voter answers nothing else
_LEAD = 10_000  # ballots by which a sweep exceeds the highest one that it knows


class Sweeper:
    """Deletes free registers from the files of all voters, on behalf of the voter ``name``.

    ``ask(voter, handler, *arguments)`` calls the actor of any voter, including this voter.
    """

    def __init__(self, name: str, voters: Sequence[str], ask: Callable[..., Awaitable[Any]]) -> None:
        self._voters = voters
        self._ask = ask
        self._name = f"{name}/{entropy(6).hex()}"
        self._numbers = count(1)
        self._highest = Ballot()

    async def sweep(self, free: Mapping[str, Slot]) -> None:
        """Delete these registers, apart from those that are in use. Raises the errors of ``ask``."""
        keys = list(free)
        for start in range(0, len(keys), _BATCH):
            batch = keys[start : start + _BATCH]
            self._highest = max(self._highest, *(free[key].promised for key in batch))
            ballot = self._highest.above(f"{self._name}/{next(self._numbers)}", _LEAD)
            promised = await self._ask_all("promise", ballot, dict.fromkeys(batch, Versioned(0, None)))
            states = {key: newest(slots).seen for key, slots in promised.items()}
            accepted = await self._ask_all("accept", ballot, states)
            for voter in self._voters:
                await self._ask(voter, "forget", list(accepted), list(ballot))

    async def _ask_all(self, kind: str, ballot: Ballot, states: Mapping[str, Versioned]) -> dict[str, list[Slot]]:
        """Ask every voter to promise ``ballot``, or to accept ``states`` under it, depending on ``kind``.

        Return the voters' slots by key, but only for the registers for which all voters agreed.
        """
        agreeing: dict[str, list[Slot]] = {key: [] for key in states}
        changes = [[key, *seen] for key, seen in states.items()]
        for voter in self._voters:
            for key, vote in zip(states, await self._ask(voter, "vote_many", kind, list(ballot), changes), strict=True):
                agrees, slot = parse_vote(vote)
                self._highest = max(self._highest, slot.promised)
                if agrees:
                    agreeing[key].append(slot)
        return {key: slots for key, slots in agreeing.items() if len(slots) == len(self._voters)}
