"""`Voter`: a member that `Config.voters` names. It keeps its promises on disk and answers the proposers.

A voter that has lost its file must not vote, because it would accept proposals that it had promised to refuse. Each
file therefore has an id. When all voters meet for the first time, each records the ids of all files. Whenever a voter
starts, it asks the others, and votes only if a majority (counting itself) knows its file. A new file is excluded until
`Voter.admit` admits it:

1. A majority of the other voters enter a new epoch, in which they know the new file and refuse all earlier proposals.
2. They send the states that they have accepted, and the new file takes the newest state of each register.
3. The new file votes.

This is safe because every promise of the lost file belongs to an earlier epoch, and a state that it had accepted was
chosen only if another voter has it too.

A file that was restored or cloned has lost promises too. It stops voting as soon as it learns of a mark that it lacks
(`clusterkit.services.locks.voter_marks`), and is admitted in the same way, under a new id.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import call
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.errors import ClusterError, NoQuorum, StateError
from clusterkit.runtime import Threads, entropy
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.session import FAILURES
from clusterkit.services.locks.sweeper import Sweeper
from clusterkit.services.locks.voter_file import FILE, Row, VoterFile
from clusterkit.services.locks.voter_marks import MarkExchange, mark_key, unpack_marks
from clusterkit.services.locks.voting import Ballot, Slot
from clusterkit.services.store.protocol.lineage import Lineage

SERVER = "clusterkit.voter"
_AGAIN = 0.2  # seconds until the other voters are asked again
_MIN_FREE = 500  # free registers that are worth a sweep; a voter counts them after this many votes
_MAX_FREE = 20_000  # in one sweep
_FREE_FOR = 10.0  # seconds for which a register must be unused before it is deleted
logger = logging.getLogger("clusterkit.locks")

Introduction = tuple[str, int, Mapping[str, str]]  # a file's id, its epoch, and the ids of all files in that epoch
AskVoter = Callable[..., Awaitable[Any]]
"""``ask(voter, handler, *arguments)`` calls the actor of a voter."""


class Voter(GenServer):
    """The actor that votes. It stops after the program's actors.

    The vote belongs to the state directory. Each worker that shares a directory runs this actor, but only the holder
    has the file open. ``announce`` is called with whether this worker has it open.
    """

    def __init__(
        self,
        name: str,
        voters: Sequence[str],
        directory: StateDirectory,
        ask: AskVoter,
        announce: Callable[[bool], object] = lambda _: None,
    ) -> None:
        self._name = name
        self._others = [voter for voter in voters if voter != name]
        self._majority = len(voters) // 2 + 1
        self._directory = directory
        self._ask = ask
        self._threads = Threads(1, f"clusterkit/voter/{name}", idle=1.0)
        self._admitting = asyncio.Lock()
        self._announce = announce
        self._votes = self._has_ended = False
        self._why = f"voter {name} has not met the others yet"  # why it does not vote
        self._is_elsewhere = False  # whether another worker holds the directory
        self._is_outdated = False  # whether the file was an older copy when it was last opened
        self._is_opened = asyncio.Event()
        self._sweeper = Sweeper(name, voters, ask)
        self._exchange = MarkExchange(self._others, self._compare_with)
        self._refused_id = ""  # the id of the file that has been found to be a copy
        self._vote_count = 0
        self._should_sweep = asyncio.Event()

    async def init(self) -> None:
        """Open the file, and meet the others. Raises `StateError`."""
        async with self._directory.changing:
            self._use(await self._open() if self._directory.keeps else None)
            self._directory.users.append(self)
        self.create_task(self._meet_after_each_opening())
        self.create_task(self._keep_sweeping())
        self.create_task(self._exchange.run())

    def _use(self, file: VoterFile | None) -> None:
        self._votes, self._is_elsewhere = False, file is None
        if file is None:
            self._why = f"voter {self._name} is moving to another worker of its machine"
        else:
            self._file, self._why = file, f"voter {self._name} has not met the others yet"
            self._refused_id = ""
            self._check_marks(file.marks.get(self._key, ()))
            self._is_opened.set()
        self._announce(file is not None)

    def _check_file(self) -> None:
        if self._is_elsewhere:
            raise StateError(self._why)

    async def take_over(self) -> None:
        """Open the voter's file, now that this worker holds the state directory in place of another worker.

        If the file cannot be opened, the error is logged and this worker does not vote.
        """
        if self._has_ended:
            return
        try:
            file = await self._open()
        except StateError as error:
            if self._why != str(error):
                logger.error("%s does not vote: %s", self._name, error)
            self._why = str(error)
            if not (self._has_ended or self._is_outdated):  # each opening would bring an older copy closer to passing
                self.create_task(self._directory.try_again(self))
            return
        if self._has_ended:
            await self._threads.run_or_here(file.close)
        else:
            self._use(file)

    async def let_go(self) -> None:
        """Stop voting, and close the file."""
        if not self._is_elsewhere:
            self._use(None)
            await self._threads.run_or_here(self._file.close)

    async def _meet_after_each_opening(self) -> None:
        while await self._is_opened.wait():
            self._is_opened.clear()
            try:
                await self.meet()
            except StateError:
                if not self._is_elsewhere:
                    raise

    async def _open(self) -> VoterFile:
        path = self._directory.path
        assert path is not None
        file = await self._threads.run_or_here(partial(VoterFile.open, path, entropy(8).hex()))
        try:
            self._is_outdated = not await self._directory.is_latest(f"{FILE} {file.id}", file.opened)
            if self._is_outdated:
                raise StateError(
                    f"{file.path} is an older copy of the file that this voter last used, so it lacks promises that"
                    " other voters rely on. Move it away, start the node, and admit it again:"
                    f" clusterkit locks --admit {self._name}"
                )
        except StateError:
            await self._threads.run_or_here(file.close)
            raise
        return file

    # -- meeting the others

    async def meet(self) -> None:
        """Ask the other voters which files they know, until that decides whether this voter may vote with its file.

        If it may, it begins to vote. Otherwise the reason is logged.
        """
        while not (self._votes or self._is_elsewhere):
            answers = {voter: found for voter in self._others if (found := await self._introduction_of(voter))}
            if self._is_copy:
                return
            if await self._drop_shared_id(answers):
                continue

            # Once the answers allow a decision, this file either votes or is excluded. Until then, ask again.
            if (files := self._decide(answers)) is not None:
                epoch, names = files
                if obstacle := self._find_obstacle(names):
                    self._why = obstacle
                    logger.error("%s does not vote: %s", self._name, obstacle)
                    return
                if epoch > self._file.epoch:
                    await self._threads.run_or_here(partial(self._file.enter, epoch, names))
                self._begin_voting()
            else:
                missing = ", ".join(voter for voter in self._others if voter not in answers)
                has_voted = any((self._file.epoch, *(epoch for _, epoch, _ in answers.values())))
                if answers and not has_voted:
                    self._why = f"the voters are starting for the first time: waiting for {missing}"
                else:
                    self._why = f"voter {self._name} has not met the others yet: waiting for {missing}"
                await asyncio.sleep(_AGAIN)

    def _begin_voting(self) -> None:
        self._votes = not (self._is_elsewhere or self._is_copy)
        self._exchange.changed()

    async def _drop_shared_id(self, answers: Mapping[str, Introduction]) -> bool:
        """Take a new id if this file was cloned before the voters first met, and return whether that was so.

        Of the voters whose files have the same id, the one whose name sorts first keeps it.
        """
        if any(epoch for _, epoch, _ in answers.values()) or self._file.epoch:
            return False
        if not any(voter < self._name and file_id == self._file.id for voter, (file_id, _, _) in answers.items()):
            return False
        await self._threads.run_or_here(partial(self._file.rename, entropy(8).hex()))
        return True

    def _find_obstacle(self, files: Mapping[str, str]) -> str:
        """Return why this voter must not vote among these files, or "" if it may."""
        if len(files) > len(self._others) + 1:
            return (
                f"the voters were {', '.join(sorted(files))}, and a majority of fewer voters could miss what they agreed"
                " on: list the same number of voters in Config(voters=...) again"
            )
        if files.get(self._name) != self._file.id:
            return f"voter {self._name} has lost its file, or is new: run `clusterkit locks --admit {self._name}`"
        return ""

    def _decide(self, answers: Mapping[str, Introduction]) -> tuple[int, Mapping[str, str]] | None:
        """Return the current epoch and the ids of the files that vote in it, or None if that cannot be decided yet.

        It cannot be decided while too few voters have answered, or while two files have the same id at the first
        meeting. The ids are empty if this file has never voted and must be admitted first.
        """
        has_all = len(answers) == len(self._others)
        known = [(epoch, files) for _, epoch, files in answers.values() if epoch]
        epoch, files = max([*known, (self._file.epoch, self._file.files)], key=lambda pair: pair[0])
        if not epoch:  # no voter has voted yet
            ids = {voter: answer[0] for voter, answer in answers.items()}
            ids[self._name] = self._file.id
            return (1, ids) if has_all and len({*ids.values()}) == len(ids) else None
        if not has_all and len(known) + 1 < self._majority:
            return None
        if not self._file.epoch:  # it has never voted
            if epoch > 1 or any(ids_known.get(self._name) != self._file.id for _, ids_known in known):
                return epoch, {}  # `admit` has not finished, or another file voted before
            if not has_all:  # the missing voter may know another file
                return None
        return epoch, files

    async def _introduction_of(self, voter: str) -> Introduction | None:
        """Call `introduce` on another voter, and return its answer, or None if the call fails.

        The marks in the answer are saved first, which may reveal that this voter's file is an outdated copy.
        """
        try:
            self._check_file()
            name, epoch, files, marks = await self._ask(voter, "introduce", self._marks())
            await self._learn(marks)
        except FAILURES:
            return None
        return name, epoch, files

    @call(concurrent=True)
    async def introduce(self, marks: dict[str, Any]) -> list[Any]:
        """Save the caller's ``marks``, and describe this voter.

        Return the id of its file, its epoch, the ids of all files that vote, and the marks that it knows.
        """
        own_marks = await self.compare(marks)
        self._check_file()
        return [self._file.id, self._file.epoch, dict(self._file.files), own_marks]

    # -- marks

    @property
    def _key(self) -> str:
        return mark_key(self._name, self._file.id)

    @property
    def _is_copy(self) -> bool:
        return self._refused_id == self._file.id

    async def _compare_with(self, voter: str) -> None:
        self._check_file()
        await self._learn(await self._ask(voter, "compare", self._marks()))

    @call(concurrent=True)
    async def compare(self, marks: dict[str, Any]) -> dict[str, Any]:
        """Save the ``marks`` that another voter sends, and return the marks that this voter knows."""
        await self._learn(marks)
        return self._marks()

    def _marks(self) -> dict[str, Any]:
        file = self._file
        keys = (mark_key(voter, file_id) for voter, file_id in file.files.items())
        own = {self._key: (file.lineage,)} if file.lineage.commits else {}
        return {key: file.marks[key] for key in keys if key in file.marks} | own

    async def _learn(self, plain: Mapping[str, Any]) -> None:
        self._check_file()
        file, marks = self._file, dict(unpack_marks(plain))
        if not self._check_marks(marks.get(self._key, ())):
            marks.pop(self._key, None)
        await self._threads.run_or_here(partial(file.keep_marks, marks))

    def _check_marks(self, marks: Sequence[Lineage]) -> bool:
        """Return whether this voter's file lacks a commit that is in ``marks``, the known marks of that file.

        If so, the file was restored or cloned, and the voter stops voting.
        """
        lineage = self._file.lineage
        lacked = [mark for mark in marks if not lineage.contains(mark)]
        if lacked and not self._is_copy:
            self._refused_id, self._votes = self._file.id, False
            self._why = (
                f"the file of voter {self._name} was restored or cloned, and lacks votes that the others rely on:"
                f" run `clusterkit locks --admit {self._name}`. If that concerns a majority of the voters, stop all members"
                f" and delete {FILE} on every voter"
            )
            is_unused = all(mark.contains(lineage) for mark in lacked)
            harm = "" if is_unused else ". It has voted before that was noticed, so a lock may have had two holders"
            logger.error("%s does not vote: %s%s", self._name, self._why, harm)
        return bool(lacked)

    # -- votes

    @call(concurrent=True)
    async def vote(self, kind: str, key: str, ballot: list[Any], version: int, value: bytes | None) -> list[Any]:
        """Answer a "peek", "promise" or "accept" request from `VoterRegisters` for the register ``key``.

        Return whether this voter agrees, followed by the fields of its `Slot`. Raises `StateError` if it is not voting.
        """
        self._check_votes()
        self._vote_count += 1
        if not self._vote_count % _MIN_FREE:
            self._should_sweep.set()
        agrees, slot = await self._threads.run_or_here(
            partial(self._file.answer, kind, key, Ballot(*ballot), Versioned(version, value))
        )
        if kind != "peek":
            self._exchange.changed()
        return [agrees, *slot]

    @call(concurrent=True)
    async def keys(self, prefix: str, limit: int) -> list[str]:
        """List registers that have a value."""
        self._check_file()
        return await self._threads.run_or_here(partial(self._file.keys, prefix, limit))

    def _check_votes(self) -> None:
        if not self._votes:
            raise StateError(self._why)

    # -- deleting free registers

    async def _keep_sweeping(self) -> None:
        while await self._should_sweep.wait():
            self._should_sweep.clear()
            try:
                if len(before := await self._free()) >= _MIN_FREE:
                    await asyncio.sleep(_FREE_FOR)
                    free = await self._free()
                    await self._sweeper.sweep({key: slot for key, slot in free.items() if before.get(key) == slot})
            except Exception as error:  # noqa: BLE001 - it must keep voting
                logger.debug("voter %s could not delete free registers: %s", self._name, error)

    async def _free(self) -> dict[str, Slot]:
        self._check_votes()
        return await self._threads.run_or_here(partial(self._file.free, _MAX_FREE))

    @call(concurrent=True)
    async def vote_many(self, kind: str, ballot: list[Any], changes: list[Any]) -> list[Any]:
        """Answer a `Sweeper`'s request for several registers, with a list of answers like that of `vote`.

        Each of the ``changes`` has a key, a version and a value.
        """
        self._check_votes()
        states = [(key, Versioned(version, value)) for key, version, value in changes]
        answers = await self._threads.run_or_here(partial(self._file.answer_many, kind, Ballot(*ballot), states))
        return [[agrees, *slot] for agrees, slot in answers]

    @call(concurrent=True)
    async def forget(self, keys: list[str], ballot: list[Any]) -> None:
        """Delete the registers in ``keys`` that are free and whose state was accepted under a sweep's ``ballot``."""
        self._check_votes()
        await self._threads.run_or_here(partial(self._file.forget, keys, Ballot(*ballot)))

    # -- a new file

    @call(timeout=60.0, concurrent=True)
    async def admit(self) -> bool:
        """Admit this voter's new file. Return False if it already votes.

        Raises `NoQuorum` unless enough other voters answer to form a majority.
        """
        async with self._admitting:
            if self._votes:
                return False
            self._check_file()

            # Learn the latest epoch, and which files vote in it.
            answers = [found for voter in self._others if (found := await self._introduction_of(voter))]
            if len(answers) < self._majority:  # otherwise a newer epoch could be missed
                raise NoQuorum(f"{len(answers)} other voters answered, but {self._majority} are needed: try again")
            _, last, known = max(answers, key=lambda answer: answer[1])
            if not last:
                raise NoQuorum(f"no other voter is voting, so {self._name} cannot be admitted: start all of them")

            # Plan the next epoch. A file that has voted, but is a copy or was replaced, starts over under a new id.
            kept = {voter: known[voter] for voter in self._others if voter in known}  # a replaced voter misses changes
            is_stale = self._file.epoch and (self._is_copy or known.get(self._name) != self._file.id)
            new_id = entropy(8).hex() if is_stale else ""
            epoch, files = max(last, self._file.epoch) + 1, {**kept, self._name: new_id or self._file.id}

            # Each of the others enters that epoch before it sends its slots, so no earlier proposal can change them.
            rows: list[Row] = []
            handed = 0
            for voter in self._others:
                try:
                    rows += await self._fetch(voter, epoch, files)
                    handed += 1
                except FAILURES as error:
                    logger.warning("voter %s did not send its state to %s: %s", voter, self._name, error)
            if handed < self._majority:
                raise NoQuorum(f"{handed} voters have sent their state, but {self._majority} are needed: try again")

            await self._threads.run_or_here(partial(self._file.enter, epoch, files, rows, new_id))
            self._begin_voting()
            return True

    async def _fetch(self, voter: str, epoch: int, files: Mapping[str, str]) -> list[Row]:
        rows: list[Row] = []
        while page := await self._ask(voter, "hand_over", epoch, files, rows[-1][0] if rows else ""):
            rows += [tuple(row) for row in page]
        return rows

    @call(concurrent=True)
    async def hand_over(self, epoch: int, files: dict[str, str], after: str) -> list[Any]:
        """Return the page of this voter's slots that follows the key ``after``, for a voter that is being admitted.

        This voter first enters ``epoch``, in which ``files`` vote, so that it refuses all earlier proposals. An empty
        page marks the end.
        """
        if not self._votes:
            raise StateError(f"voter {self._name} is not voting itself")
        if epoch > self._file.epoch:
            await self._threads.run_or_here(partial(self._file.enter, epoch, files))
        if epoch != self._file.epoch or files != self._file.files:  # each epoch admits one file
            raise ClusterError(f"voter {self._name} is already in epoch {self._file.epoch}: try again")
        return await self._threads.run_or_here(partial(self._file.rows, after))

    async def terminate(self, reason: object) -> None:  # noqa: ARG002 - the reason makes no difference
        """Close the file."""
        self._has_ended = True
        if self._votes:
            self._votes = False
            await self._exchange.tell_all()
        await self.let_go()
        self._threads.close()
