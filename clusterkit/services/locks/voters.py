"""`VoterRegisters`: registers that a majority of the voters agree on. `services.locks.voting` has the rules."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from typing import NamedTuple

from clusterkit.errors import NoQuorum, StateError
from clusterkit.runtime import Tasks, entropy, now, rng
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.session import FAILURES, LeasesOnly
from clusterkit.services.locks.voting import Ballot, Slot, is_chosen, newest

_PAUSE = 0.001  # seconds; the longest pause doubles with each refusal
_ROUNDS = 8  # the longest pause lasts at least this many round trips
_LEAD = 1_000  # ballots
_MAX_PAUSE = 0.2
_ASK_ALL_AFTER = 0.05  # seconds to wait for the preferred majority before the other voters are asked too
_MAX_PROMISED = 1_000  # registers whose next ballot is remembered


class Vote(NamedTuple):
    """A voter's answer: whether it agrees, and its slot."""

    agrees: bool
    slot: Slot


AskForVote = Callable[[str, str, str, Ballot, Versioned], Awaitable[Vote]]
"""``ask(voter, kind, key, ballot, seen)`` sends "peek", "promise" or "accept". It may raise one of `FAILURES`."""


class VoterRegisters(LeasesOnly):
    """`Registers` that are replicated on the voters, and are available while a majority of the voters is running.

    ``keys(voter, prefix, limit)`` lists the keys of one voter's registers.
    """

    def __init__(
        self, node: str, voters: Sequence[str], ask: AskForVote, keys: Callable[[str, str, int], Awaitable[list[str]]]
    ) -> None:
        self._voters = voters
        self._order = sorted(voters, key=lambda voter: voter != node)  # the order in which they are asked
        self._majority = len(voters) // 2 + 1
        self._ask = ask
        self._keys = keys
        self._name = f"{node}/{entropy(6).hex()}"
        self._numbers = count(1)
        self._tasks = Tasks(f"voters/{node}")
        self._chance = rng(f"voters:{node}")
        # by key: the ballot that a majority has promised to this node, and the register's state at that time
        self._promised: OrderedDict[str, tuple[Ballot, Versioned]] = OrderedDict()
        self._highest = Ballot()  # the highest that a voter has promised for any register; a lower one might be refused
        self._reasons: dict[str, str] = {}  # by voter: why it refused to vote in its last answer

    async def read(self, key: str) -> Versioned:
        """Return the state of a register."""
        agreed, slots = await self._request("peek", key, Ballot(), Versioned(0, None))
        if agreed and is_chosen(slots):
            return slots[0].seen
        return (await self._propose(key, None, None))[1]

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:  # noqa: ARG002 - voters write everything to disk
        """Replace a register's value if its version is still that of ``seen``; see `Registers.change`."""
        return await self._propose(key, seen, value)

    async def _propose(self, key: str, expected: Versioned | None, value: bytes | None) -> tuple[bool, Versioned]:
        """Set a register to ``value`` if it has the ``expected`` version. Return whether it was set, and its state.

        If ``expected`` is None or outdated, this only makes sure that a majority has accepted the current state.

        A node that changes a register constantly must not starve the others. A new ballot therefore leads by more than
        that node can catch up, a promise is kept for the caller's next attempt, and a node whose state is refused
        pauses for a few round trips.
        """
        ballot, current = self._promised.pop(key, (None, Versioned(0, None)))
        if expected is None or current.version != expected.version:
            ballot = None
        pause = _PAUSE
        while True:
            if ballot is None:
                ballot, slots = await self._prepare(key)
                current = newest(slots).seen
                if is_chosen(slots) and (expected is None or current.version != expected.version):
                    self._remember(key, ballot, current)
                    return False, current
            is_expected = expected is not None and current.version == expected.version
            new, sent = Versioned(current.version + 1, value) if is_expected else current, now()
            agreed, _ = await self._request("accept", key, ballot, new)
            if agreed:
                self._remember(key, ballot.above(ballot.proposer), new)
                return is_expected, new
            ballot, pause = None, min(max(2 * pause, _ROUNDS * (now() - sent)), _MAX_PAUSE)
            await asyncio.sleep(self._chance.uniform(0, pause))

    async def _prepare(self, key: str) -> tuple[Ballot, list[Slot]]:
        """Return a new ballot that a majority has promised, and the slots of that majority."""
        lead = _LEAD
        while True:
            ballot = self._highest.above(f"{self._name}/{next(self._numbers)}", self._chance.randint(1, lead))
            agreed, slots = await self._request("promise", key, ballot, Versioned(0, None))
            if agreed:
                return ballot, slots
            lead += _LEAD

    def _remember(self, key: str, ballot: Ballot, seen: Versioned) -> None:
        self._promised[key] = ballot, seen
        if len(self._promised) > _MAX_PROMISED:
            self._promised.popitem(last=False)

    async def _request(self, kind: str, key: str, ballot: Ballot, seen: Versioned) -> tuple[bool, list[Slot]]:
        """Ask a majority, and the other voters too if it is slow. Return whether a majority agrees, and their slots.

        If any voter refuses, return the slots of the refusing voters. Raises `NoQuorum` if too many do not vote.
        """
        asked = {voter: self._begin(voter, kind, key, ballot, seen) for voter in self._order[: self._majority]}
        agreeing: list[Slot] = []
        waiting = set(asked.values())
        while len(agreeing) < self._majority:
            is_complete = len(asked) == len(self._voters)
            if not waiting and is_complete:
                raise self._no_quorum([voter for voter, task in asked.items() if not _has_answered(task)])

            # Wait for the next answers. A single refusal ends the request.
            done: set[asyncio.Task[Vote | None]] = set()
            if waiting:
                limit = None if is_complete else _ASK_ALL_AFTER
                done, waiting = await asyncio.wait(waiting, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
            answers = [answer for task in done if (answer := task.result()) is not None]
            if refusing := [answer.slot for answer in answers if not answer.agrees]:
                return False, refusing
            agreeing += [answer.slot for answer in answers]

            # A voter has failed or is slow, so ask all the remaining voters.
            if not is_complete and len(answers) < max(1, len(done)):
                self._order.sort(key=lambda voter: voter in asked and not _has_answered(asked[voter]))  # slow ones last
                for voter in self._voters:
                    if voter not in asked:
                        asked[voter] = self._begin(voter, kind, key, ballot, seen)
                        waiting.add(asked[voter])
        return True, agreeing

    def _begin(self, voter: str, kind: str, key: str, ballot: Ballot, seen: Versioned) -> asyncio.Task[Vote | None]:
        return self._tasks.spawn(self._try(voter, kind, key, ballot, seen), kind)

    async def _try(self, voter: str, kind: str, key: str, ballot: Ballot, seen: Versioned) -> Vote | None:
        self._reasons.pop(voter, None)
        try:
            vote = await self._ask(voter, kind, key, ballot, seen)
            self._highest = max(self._highest, vote.slot.promised)
            return vote
        except StateError as error:
            self._reasons[voter] = str(error)
        except FAILURES:
            pass
        return None

    def _no_quorum(self, missing: Sequence[str]) -> NoQuorum:
        """Return the error that says why the ``missing`` voters do not vote."""
        silent = tuple(sorted(voter for voter in missing if voter not in self._reasons))
        reasons = sorted({self._reasons[voter] for voter in missing if voter in self._reasons})
        if silent:
            reasons.append(f"no answer from {', '.join(silent)}")
        message = f"fewer than {self._majority} of the voters {', '.join(self._voters)} can vote: {'; '.join(reasons)}"
        return NoQuorum(message, silent=silent, executed="maybe")

    async def keys(self, prefix: str, limit: int) -> list[str]:
        """List the registers that have a value."""

        async def ask(voter: str) -> list[str] | None:
            try:
                return await self._keys(voter, prefix, limit)
            except FAILURES:
                return None

        lists = await asyncio.gather(*(ask(voter) for voter in self._voters))
        answers = [keys for keys in lists if keys is not None]
        if len(answers) < self._majority:
            raise self._no_quorum([voter for voter, keys in zip(self._voters, lists, strict=True) if keys is None])
        return sorted({key for keys in answers for key in keys})[:limit]

    async def aclose(self) -> None:
        """Cancel the requests that are still in flight."""
        await self._tasks.aclose()


def _has_answered(task: asyncio.Task[Vote | None]) -> bool:
    return task.done() and task.result() is not None
