"""Checks histories of locks, from simulations and from real processes. It shares no logic with the locks.

`find_faults` checks the ordered events of the code that ran under locks. `find_nonlinearizable` checks that the
reads and changes of each register are linearizable.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import count
from math import inf
from typing import Any, NamedTuple

from clusterkit.services.locks.registers import Registers, Versioned
from clusterkit.testing.history import Operation
from clusterkit.testing.linearizability import IMPOSSIBLE, linearizable

SIZES = {"report": 1, "gpu": 2}


class Event(NamedTuple):
    """An event under a lock. ``what`` is ``enter``, ``write``, ``fenced``, ``made``, ``done`` or ``skipped``."""

    what: str
    lock: str
    token: int
    node: str


def find_faults(history: list[Event]) -> Iterator[str]:
    """Yield a description of each violation in a history."""
    yield from _find_double_jobs(history)
    yield from _find_old_writes(history)
    entered: dict[str, list[tuple[int, int]]] = defaultdict(list)  # by lock: tokens, and where their blocks began
    last_write: dict[tuple[str, int], int] = {}
    for place, (what, lock, token, _) in enumerate(history):
        if what == "enter":
            entered[lock].append((token, place))
        elif what == "write":
            last_write[lock, token] = place
    for lock, blocks in entered.items():
        tokens = [token for token, _ in blocks]
        size = SIZES.get(lock, 1)
        if len(set(tokens)) < len(tokens) or (size == 1 and tokens != sorted(tokens)):
            yield f"tokens of {lock} went back: {tokens}"
        for number, (token, began) in enumerate(blocks):
            overlapping = [other for other, _ in blocks[:number] if last_write.get((lock, other), 0) > began]
            if len(overlapping) >= size:
                yield f"{lock} had token {token} beside {overlapping}"


def _find_double_jobs(history: list[Event]) -> Iterator[str]:
    made: set[str] = set()
    done: set[str] = set()
    for what, lock, _, node in history:
        if what == "made":
            made.add(lock)
        elif what == "done":
            done.add(lock)
        elif what == "enter" and lock in done:
            yield f"{node} did {lock} again"
        elif what == "skipped" and lock not in made:
            yield f"{node} did not do {lock}, which was not done"


def _find_old_writes(history: list[Event]) -> Iterator[str]:
    highest: Counter[str] = Counter()
    for what, lock, token, _ in history:
        if what == "fenced":
            if token < highest[lock]:
                yield f"the fence of {lock} let token {token} in after {highest[lock]}"
            highest[lock] = token


# -- registers


class Access(NamedTuple):
    """A ``read`` or ``change`` of a register. A change is recorded when it starts, and again if it succeeds."""

    id: str
    key: str
    what: str
    called: float
    returned: float = inf
    expected: int = 0
    version: int = 0
    value: str | None = None


class RecordingRegisters:
    """Wraps registers and passes each access to ``note``."""

    def __init__(
        self, registers: Registers, name: str, clock: Callable[[], float], note: Callable[[Access], object]
    ) -> None:
        self._registers = registers
        self._ids = (f"{name}/{number}" for number in count())
        self._clock = clock
        self._note = note

    def __getattr__(self, name: str) -> Any:
        return getattr(self._registers, name)

    async def read(self, key: str) -> Versioned:
        called = self._clock()
        seen = await self._registers.read(key)
        self._saw(key, called, seen)
        return seen

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        access = Access(next(self._ids), key, "change", self._clock(), expected=seen.version, value=_text(value))
        self._note(access)
        changed, seen = await self._registers.change(key, seen, value, durable=durable)
        if changed:
            self._note(access._replace(returned=self._clock(), version=seen.version))
        else:  # the change stays unknown: see `Registers.change`
            self._saw(key, access.called, seen)
        return changed, seen

    def _saw(self, key: str, called: float, seen: Versioned) -> None:
        self._note(Access(next(self._ids), key, "read", called, self._clock(), 0, seen.version, _text(seen.value)))


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.hex()


class GrowingRegister:
    """A value whose version grows with each change. A state is the lowest and highest possible version, and the value.

    A register that was never changed may report any version, as in etcd. ``restore`` is a start after a power failure.
    """

    initial = (0, inf, None)

    def step(self, state: Any, operation: Operation) -> Hashable:
        lowest, highest, value = state
        access: Access = operation.argument
        after = access.version, access.version, access.value
        if access.what == "restore":
            return after
        if access.what == "read":
            if access.value != value or not lowest <= access.version <= highest:
                return IMPOSSIBLE
            return self.initial if state == self.initial else after
        if state != self.initial and not lowest == access.expected == highest:
            return IMPOSSIBLE
        if operation.unknown:
            return access.expected + 1, inf, access.value
        return after if access.version > access.expected else IMPOSSIBLE


class DeletableRegister(GrowingRegister):
    """A register whose version may also grow by itself while it is free, because the backend has deleted it."""

    def step(self, state: Any, operation: Operation) -> Hashable:
        lowest, _, value = state
        access: Access = operation.argument
        if value is None:
            version = max(lowest, access.version if access.what == "read" else access.expected)
            state = version, version, None
        return super().step(state, operation)


def find_nonlinearizable(accesses: Iterable[Access], *, deletes: bool = False) -> Iterator[str]:
    """Yield the registers whose histories are not linearizable."""
    by_key: defaultdict[str, dict[str, Operation]] = defaultdict(dict)
    for access in accesses:
        outcome = "ok" if access.returned < inf else "unknown"
        by_key[access.key][access.id] = Operation(
            access.id, access.what, access, access.called, access.returned, outcome=outcome
        )
    for key, operations in by_key.items():
        if not linearizable(operations.values(), DeletableRegister() if deletes else GrowingRegister()):
            yield f"{key} is not linearizable"
