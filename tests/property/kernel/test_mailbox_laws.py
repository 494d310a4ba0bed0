"""A mailbox behaves like a plain list for any order of arrivals, removals and withdrawn requests."""

import asyncio
from collections.abc import Callable

from hypothesis import example, given, settings
from hypothesis import strategies as st

from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.calls import Call
from clusterkit.core.kernel.mailbox import Inbox, Mailbox, Overflow
from clusterkit.core.kernel.request import CALL, CAST, SIGNAL, Request
from clusterkit.core.transport.link import Link

HERE = NodeId("a", "127.0.0.1", 7022, 1)
POLICIES = st.sampled_from(["reject", "block", "drop_oldest", "drop_newest"])
ACTS = st.sampled_from(
    [
        "cast",
        "cast",
        "cast",
        "call",
        "call",
        "call",
        "signal",
        "anyway",
        "take",
        "take",
        "give up",
        "give up",
        "hold",
        "ask",
    ]
)


def packed(request: Request) -> Request:
    request.packed = True
    return request


class Model:
    """A mailbox, and the list that it must match."""

    def __init__(self, limit: int, overflow: Overflow) -> None:
        self.limit = limit
        self.overflow = overflow
        self.dropped: list[str] = []
        self.inbox = Inbox(
            1, "srv", Mailbox(limit, overflow=overflow), lambda request, why: self.dropped.append(request.handler)
        )
        self.waiting: list[Request] = []
        self.gone: list[str] = []  # what has to have been dropped
        self.asked = 0
        self.told = 0
        self._names = iter(range(10_000))

    def act(self, what: str, where: int) -> None:
        match what:
            case "cast" | "call":
                self.put(what)
            case "signal":
                self.signal()
            case "anyway":
                self.anyway()
            case "take":
                self.take()
            case "hold":
                self.inbox.held = not self.inbox.held
            case "ask":
                self.ask()
            case "give up":
                self.give_up(where)
        self.check()

    @property
    def counted(self) -> list[Request]:
        return [request for request in self.waiting if request.kind != SIGNAL]

    @property
    def is_full(self) -> bool:
        return len(self.counted) >= self.limit

    def make(self, what: str) -> Request:
        name = f"{what} {next(self._names)}"
        if what == "call":
            request = packed(Request(CALL, name, b"args", None, HERE))
            request.call = Call(asyncio.get_running_loop(), Address(None, "srv"), name)
            return request
        return packed(Request(CAST, name, b"arguments", b"named", HERE))

    def put(self, what: str) -> None:
        request = self.make(what)
        taken = self.inbox.put(request)
        match self.overflow:
            case "drop_newest" if self.is_full:
                self.gone.append(request.handler)
                assert taken
                return
            case "drop_oldest":
                while self.is_full:
                    oldest = self.counted[0]
                    self.waiting = [each for each in self.waiting if each is not oldest]
                    self.gone.append(oldest.handler)
        assert taken == (not self.is_full)
        if taken:
            self.waiting.append(request)

    def signal(self) -> None:
        request: Request = Request(SIGNAL, "down", (), None, HERE)
        self.inbox.put_signal(request)
        self.waiting.append(request)

    def anyway(self) -> None:
        request = self.make("cast")
        assert self.inbox.put_anyway(request)
        self.waiting.append(request)

    def take(self) -> None:
        request = self.inbox.take()
        if self.inbox.held or not self.waiting:
            assert request is None
            return
        assert request is self.waiting.pop(0)
        request.holder = Reader()

    def ask(self) -> None:
        if self.overflow == "block" and not self.inbox.has_room:
            self.inbox.when_room(self._tell)
            self.asked += 1

    def _tell(self) -> None:
        self.told += 1

    def give_up(self, where: int) -> None:
        calls = [request for request in self.waiting if request.kind == CALL]
        if calls:
            gone = calls[where % len(calls)]
            assert self.inbox.remove(gone)
            assert not self.inbox.remove(gone)
            self.waiting = [each for each in self.waiting if each is not gone]

    def check(self) -> None:
        assert len(self.inbox) == len(self.waiting)
        assert self.dropped == self.gone
        assert self.told == self.asked or self.counted, "nobody waits for room at an empty mailbox"
        shown = self.inbox.next()
        assert shown is (self.waiting[0] if self.waiting and not self.inbox.held else None)

    def drain(self) -> None:
        self.inbox.held = False
        while self.waiting:
            self.take()
        assert self.inbox.take() is None, "nor one that was given up"
        assert (len(self.inbox), self.inbox.size) == (0, 0)
        assert self.told == self.asked
        taken = sum(self.inbox.put(self.make("cast")) for _ in range(2 * self.limit))
        assert taken == (2 * self.limit if self.overflow.startswith("drop") else self.limit), (
            "all places are free again"
        )


class Reader:
    """The receiver of a request."""

    turn = None

    def is_held_by(self, request: Request) -> bool:
        return False

    def give_up(self, link: Link | None, number: int, call: Call | None) -> None: ...

    def exited(self, address: Address, reason: str) -> None: ...


def play(limit: int, overflow: Overflow, acts: list[tuple[str, int]], end: Callable[[Model], None]) -> None:
    async def run() -> None:
        model = Model(limit, overflow)
        for what, where in acts:
            model.act(what, where)
        end(model)

    asyncio.run(run())


SCRIPTS = st.lists(st.tuples(ACTS, st.integers(0, 50)), max_size=120)


@given(limit=st.integers(1, 12), overflow=POLICIES, acts=SCRIPTS)
@example(limit=1, overflow="block", acts=[("cast", 0), ("signal", 0), ("ask", 0), ("ask", 0)])
@settings(max_examples=150)
def test_a_mailbox_is_a_bounded_list_from_which_callers_may_withdraw(
    limit: int, overflow: Overflow, acts: list[tuple[str, int]]
) -> None:
    play(limit, overflow, acts, Model.drain)


@given(limit=st.integers(1, 12), overflow=POLICIES, acts=SCRIPTS)
@settings(max_examples=60)
def test_close_returns_all_requests_whose_callers_still_wait(
    limit: int, overflow: Overflow, acts: list[tuple[str, int]]
) -> None:
    def end(model: Model) -> None:
        waited = [request.handler for request in model.counted]
        assert [request.handler for request in model.inbox.close()] == waited
        assert (len(model.inbox), model.inbox.size, model.told) == (0, 0, model.asked)

    play(limit, overflow, acts, end)
