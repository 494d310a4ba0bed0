"""A simulated operator who starts members with wrong discovery, new names, and empty, cloned or restored disks.

A story is a first start and some actions of `store_operator_mistakes`. After each, the operator corrects the
settings, follows the advice of any refusal, and checks the store. `Installer.problems` gets a sentence for each of these
rules that is broken:

- The ring becomes whole: every member is ready and acknowledges a write, and every partition has all its replicas.
- A loss, a merge or a refusal is reported only after an action that can cause it. Each action declares which.
- No read lacks a write that was acknowledged before, unless the action risked a loss or a second store, and that was reported.
- No acknowledged write is missing in the end, unless the action risked a loss, and that was reported. A merge is no excuse.

The reports are then acknowledged, so none of them excuses the next action.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count, product
from pathlib import Path

from clusterkit import ClusterError, Config
from clusterkit.runtime import now, rng
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.store.store_ledger import KEYS
from tests.simulation.store.store_machines import Machines, Settings
from tests.simulation.store.store_rules import unfinished

LOSS, MERGE, REFUSAL = "loss", "merge", "refusal"
AUTO_REMOVE = 6.0  # seconds
REPAIR_TIMEOUT = 60.0  # seconds
REFUSED_FOR = 5.0  # seconds after which the operator believes a refusal
REPORTED_WITHIN = 3.0  # seconds after the ring is whole
SAVED_WITHIN = 1.0  # seconds after a change of the member list
ATTEMPTS = 6
MISTYPED_RING = "shpo"
UNUSED_ADDRESS = "10.9.9.9:7022"

CLAIMS_TO_BE_FIRST = ("only itself", "itself and a closed port")
"""The mistakes that look like the first start of a cluster, unless ``expected_machines`` is set."""
MISTAKES = (
    "none",
    "late",
    "empty",
    "failing",
    "silent address",
    "closed port",
    "itself and silent addresses",
    "other ring",
    "wrong cookie",
    *CLAIMS_TO_BE_FIRST,
)


class Installer:
    """The run for one seed. ``kind`` is "disk" or "memory", and ``expected`` is `Config.expected_machines` or 0."""

    def __init__(
        self, root: Path, kind: str | None = None, expected: int | None = None, mistakes=MISTAKES, voters=()
    ) -> None:
        self.chance = chance = rng("operator")
        self.kind = kind or chance.choice(("disk", "disk", "memory"))
        self.expected = chance.choice((0, 3)) if expected is None else expected
        self.mistakes = mistakes
        self.has_sole_seed = chance.random() < 0.25
        config = Config(
            call_timeout=2.0,
            watchdog=None,
            auto_remove_after=chance.choice((None, AUTO_REMOVE)),
            expected_machines=self.expected or None,
            voters=voters,
        )
        self.removes_automatically = config.auto_remove_after is not None
        self.sim = Machines(root if self.kind == "disk" else None, config, chance.choice((0.0005, 0.005, 0.02)))
        self.members: list[str] = []
        """The machines that should be in the ring, and that a correct discovery returns."""
        self.risks: set[str] = set()
        """What the current action may cause. Its report excuses a wrong history."""
        self.warnings: set[str] = set()
        """What the current action may be reported as, although it must do no harm."""
        self.reports: set[str] = set()
        self.problems: list[str] = []
        self.log: list[str] = []
        self.counts: Counter[str] = Counter()
        self.retired: list[str] = []
        """The names that must be removed from the ring."""
        self._discarded: set[str] = set()  # the machines whose disks were wiped because of a refusal
        self._refused_since: dict[str, float] = {}
        self._left_at: dict[str, float] = {}  # the retired machines that have left by themselves
        self._restarts: Counter[str] = Counter()  # in the current repair
        self._names = (f"m{number}" for number in count())

    # -- starting and stopping

    def note(self, *words: object) -> None:
        self.log.append(f"{now():.3f} " + " ".join(map(str, words)))

    async def wait(self, longest: float = 1.5) -> None:
        await asyncio.sleep(longest * self.chance.random() ** 2)

    async def let_clients_work(self) -> None:
        """Wait for longer than any node waits for seeds or callers before it creates a store."""
        await asyncio.sleep(self.chance.uniform(2.0, 6.0))

    def new_name(self) -> str:
        return next(self._names)

    def new_machine(self) -> str:
        self.members.append(machine := self.new_name())
        return machine

    def shuffled(self) -> list[str]:
        return self.chance.sample(self.members, len(self.members))

    def seeds(self) -> list[str]:
        return [self.sim.address(machine) for machine in self.members[: 1 if self.has_sole_seed else None]]

    async def start(self, machine: str, mistake: str = "none", **changes) -> None:
        """Start a process. ``changes`` are fields of its `Settings`."""
        self.note(
            "start", machine, f"(mistake: {mistake})", *(changes[key] for key in ("name", "ring") if key in changes)
        )
        self.counts[f"start with mistake: {mistake}"] += 1
        settings = replace(Settings(machine, self._discovery(machine, mistake)), **changes)
        if mistake == "wrong cookie":
            settings.cookie = f"the mistyped cookie of {machine}"
        if mistake == "other ring" and not self.sim.is_running("stranger"):
            await self.sim.launch("stranger", Settings("stranger", list, ring="staging", has_client=False))
        await self.sim.launch(machine, settings)

    def _discovery(self, machine: str, mistake: str) -> Callable[[], object]:
        async def late() -> list[str]:
            await asyncio.sleep(self.chance.uniform(0.5, 7.0))
            return self.seeds()

        def failing() -> list[str]:
            raise OSError("the name server does not answer")

        itself, closed = self.sim.address(machine), self.sim.address("idle")
        answers = {
            "empty": [],
            "silent address": [UNUSED_ADDRESS],
            "closed port": [closed],
            "itself and silent addresses": [itself, closed, UNUSED_ADDRESS],
            "other ring": [self.sim.address("stranger")],
            "only itself": [itself],
            "itself and a closed port": [itself, closed],
        }
        if mistake in answers:
            return answers[mistake].copy
        return {"late": late, "failing": failing}.get(mistake, self.seeds)

    async def start_badly(self, machine: str, *, is_empty: bool, is_known: bool = True) -> bool:
        """Start with a mistake, perhaps behind a firewall, and return whether no other member can connect to it.

        Running members dial the machine if it ``is_known``.
        """
        mistake, is_cut_off = self.chance.choice(self.mistakes), self.chance.random() < 0.4
        if is_cut_off:
            self.cut_off(machine)
        running = [self.sim.address(other) for other in self.members if self.sim.is_running(other)]
        is_first_seed = self.sim.address(machine) in self.seeds() and not set(running) & set(self.seeds())
        seems_first = mistake in CLAIMS_TO_BE_FIRST or (is_first_seed and mistake in ("none", "late", "wrong cookie"))
        is_apart = is_cut_off or mistake == "wrong cookie"
        if is_empty and seems_first and (is_apart or not is_known):
            self.risk_second_store()
        await self.start(machine, mistake)
        return is_apart

    def risk_second_store(self) -> None:
        """Declare that a single empty member may take itself for the first. ``expected_machines`` must prevent that."""
        if not self.expected:
            self.risks.add(MERGE)

    async def stop(self, machine: str, *ways: str) -> str:
        how = self.chance.choice(ways or ("leave", "close", "kill", "crash"))
        self.note(how, machine)
        is_last = not any(self.sim.is_running(other) for other in self.members if other != machine)
        if how in ("kill", "crash") and is_last:  # every saved member list may still have those that have just left
            self.retired += [name for name, left_at in self._left_at.items() if now() < left_at + SAVED_WITHIN]
        await self.sim.end(machine, how)
        return how

    async def retire(self, machine: str, *ways: str) -> None:
        self.members.remove(machine)
        if await self.stop(machine, *ways) == "leave":
            self._left_at[machine] = now()
        else:
            self.retired.append(machine)

    def wipe(self, machine: str) -> None:
        self.note("wipe", machine)
        self.sim.wipe(machine)

    def copy(self, source: str, target: str, pattern: str = "*") -> None:
        self.note("copy", f"{source}/{pattern}", "to", target)
        self.sim.copy(source, target, pattern)

    def cut_off(self, *machines: str) -> None:
        self.note("cut off", *machines)
        others = [other for other in self.members if other not in machines]
        self.sim.partition(machines, others, reset=self.chance.random() < 0.5)

    # -- the story

    async def play(self, actions: Sequence[Callable]) -> None:
        with self.sim.tracking_files():
            async with self.sim:
                for action in actions:
                    self.note("--", action.__name__)
                    self.counts[f"action: {action.__name__}"] += 1
                    await action(self)
                    await self.check()
                    if self.problems:
                        break
                for machine in list(self.sim.settings):  # a handover would only cost time
                    await self.sim.end(machine, "kill")
        self.counts.update({"writes acknowledged": self.sim.ledger.acknowledged, "errors": self.sim.ledger.refused})

    async def check(self) -> None:
        """Repair the ring, and judge what has happened since the last check."""
        if left := await self.repair():
            self.problems += [f"the ring does not recover: {problem}" for problem in left]
            return
        ledger, reader = self.sim.ledger, self.chance.choice(self.members)
        if not await self._write_everywhere():
            return
        lost = await self.sim.run(reader, ledger.write_off(reader, self.sim[reader].store("carts")))
        await self._collect_reports(reader)
        self._judge(lost)
        self.counts.update(f"report: {report}" for report in self.reports)
        self.counts["checks"] += 1
        self.counts["checks that allowed no excuse"] += not self.risks & {LOSS, MERGE}
        self.counts["writes lost with a report"] += len(lost)
        self.counts["reads incomplete with a report"] += len(ledger.gaps)
        ledger.forgive()
        for collection in (self.risks, self.warnings, self.reports, self._discarded, self.sim.losses):
            collection.clear()

    async def _write_everywhere(self) -> bool:
        """Let each member write to each key. A write may conflict with a client's, or still wait for a dead member."""
        for machine, key in product(self.members, KEYS):
            for _ in range(ATTEMPTS * max(1, len(self.members) // 3)):  # each member's client competes
                if await self.sim.run(machine, self.sim.ledger.add(machine, self.sim[machine].store("carts"), key)):
                    break
            else:
                self.problems.append(f"{machine} cannot write {key}")
        return not self.problems

    def _judge(self, lost: set[int]) -> None:
        ledger = self.sim.ledger
        allowed = self.risks | self.warnings | ({REFUSAL} if MERGE in self.risks else set())
        self.problems += [f"a {report} was reported without a cause" for report in sorted(self.reports - allowed)]
        if ledger.invented and not self.reports & self.risks:  # a new branch does not recognise a repeated write
            self.problems.append(f"the rejected writes {sorted(ledger.invented)} took effect")
        if LOSS in self.reports & self.risks:
            return
        has_second_store = MERGE in self.risks and bool(self.reports & {MERGE, REFUSAL})
        if has_second_store:  # the operator has knowingly discarded the store of a refused member
            lost = {number for number in lost if ledger.writers[number] not in self._discarded}
        if lost:
            self.problems.append(f"the writes {sorted(lost)} are lost, and no loss was reported")
        elif ledger.gaps and not has_second_store:
            self.problems.append(f"writes were hidden without a report: {ledger.gaps[0]} (risks: {sorted(self.risks)})")

    async def _collect_reports(self, machine: str) -> None:
        store = self.sim[machine].store
        if self.risks:
            await asyncio.sleep(REPORTED_WITHIN)
        status = await self.sim.run(machine, store.status())
        self.reports.update(MERGE if loss.cause == "merge" else LOSS for loss in status.losses)
        if self.sim.losses:
            self.reports.add(LOSS)
        if self.reports:
            self.note("reported:", *sorted(self.reports))
            await self.sim.run(machine, store.acknowledge_losses())

    # -- repairs

    async def repair(self) -> list[str]:
        """Correct all settings, and wait until the ring is whole. Return what is still wrong after `REPAIR_TIMEOUT`."""
        self.note("repair")
        self.sim.heal()
        self._restarts.clear()
        await self.sim.end("stranger", "kill")
        for machine in self.members:
            self.sim.settings[machine].discovery = self.seeds
        deadline = now() + REPAIR_TIMEOUT
        while True:
            for machine in self.members:
                await self._repair_member(machine)
            await self._remove_retired()
            if not (left := list(self._unfinished())) or now() > deadline:
                return left
            await asyncio.sleep(0.5)

    async def _repair_member(self, machine: str) -> None:
        settings = self.sim.settings[machine]
        if machine in self.sim.errors or not self.sim.is_running(machine):
            self._restarts[machine] += 1
            if self._restarts[machine] > ATTEMPTS:
                return
            self.note("error:", self.sim.errors.get(machine))
            await self.stop(machine, "close")
            if f"join {MISTYPED_RING!r} and leave it first" in str(self.sim.errors.get(machine)):
                await self._leave_mistyped_ring(machine)
            await self.start(machine)
        elif self._is_refused_for_good(machine):
            self.note("refusal:", self.sim[machine].why_not_ready)
            self.reports.add(REFUSAL)
            self._discarded.add(machine)
            await self.stop(machine, "close")
            self.wipe(machine)
            await self.start(machine)
        elif settings.cookie != COOKIE:
            settings.cookie = COOKIE
            self.sim[machine].set_cookies(COOKIE)

    async def _leave_mistyped_ring(self, machine: str) -> None:
        """Follow the advice of the error. A member that was killed in its first second had not saved its ring's id."""
        self.counts["directories moved back from the mistyped ring"] += 1
        await self.start(machine, "empty", ring=MISTYPED_RING, has_client=False)
        await asyncio.sleep(1.0)
        await self.stop(machine, "leave")

    def _is_refused_for_good(self, machine: str) -> bool:
        if "is refused" not in self.sim[machine].why_not_ready:
            self._refused_since.pop(machine, None)
            return False
        return now() >= self._refused_since.setdefault(machine, now()) + REFUSED_FOR

    async def _remove_retired(self) -> None:
        """Remove them through a ready member. On a refused one, that would ask for the merge of its store."""
        for machine in filter(self.sim.is_running, self.members):
            ring = self.sim[machine].ring
            names = [name for name in dict.fromkeys(self.retired) if ring.member(name)]
            if names and self.sim[machine].ready and not self.removes_automatically:
                self.note("ring.remove", *names)
                with suppress(ClusterError):
                    await self.sim.run(machine, ring.remove(*names))

    def _unfinished(self) -> Iterator[str]:
        names = sorted(self.members)
        for machine in self.members:
            if machine in self.sim.errors or not self.sim.is_running(machine):
                yield f"{machine} does not start: {self.sim.errors.get(machine)}"
            elif not (node := self.sim[machine]).ready:
                yield node.why_not_ready
            elif not sorted(member.name for member in node.ring.alive) == names == sorted(node.ring.weights):
                yield f"{machine} has the members {node.ring.members}"
            elif node.store.holding() is None or not node.store.backend.service.locator.knows_store:
                yield f"{machine} knows no store"
        yield from unfinished(self.sim)
