"""Membership state machines without a network. Messages are delivered in order, when the test asks for it."""

from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, TypeVar

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import MemberEvent, State
from clusterkit.core.gossip.protocol.events import (
    Effect,
    Event,
    LinkLost,
    LinkOpened,
    MessageReceived,
    Notify,
    RingEntered,
    Send,
    Tick,
)
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.protocol.messages import RingMessage, pack, unpack
from clusterkit.core.gossip.replication.frames import Full

E = TypeVar("E", bound=Effect)
M = TypeVar("M", bound=RingMessage)
START = 100.0
WALL = 1_700_000_000.0


def node_of(name: str, incarnation: int = 10) -> NodeId:
    """A node whose address follows from its name."""
    return NodeId(name, f"10.0.0.{ord(name[0]) - 96}", 7022, incarnation)


class Mesh:
    """Machines by name, the links between them, and the messages in flight."""

    def __init__(self, *names: str, seed: int = 0, **how: Any) -> None:
        self.now = START
        self.machines: dict[str, Membership] = {}
        self.effects: dict[str, list[Effect]] = {}
        self.on_the_way: deque[tuple[NodeId, str, RingMessage]] = deque()
        self.links: dict[frozenset[str], None] = {}
        self.passes: Callable[[str, str, RingMessage], bool] = lambda src, dst, message: True
        """Whether a message arrives."""
        self._seed = seed
        self._how = how
        for name in names:
            self.start(name)
        for name in names:
            for other in names:
                if name < other:
                    self.link(name, other)
        self.run()

    def __getitem__(self, name: str) -> Membership:
        return self.machines[name]

    def start(
        self, name: str, incarnation: int = 10, *, saved: Full | None = None, seeds: bool = False, **how: Any
    ) -> Membership:
        """Start an incarnation of a node."""
        rng = Random(f"{self._seed}:{name}:{incarnation}")
        machine = Membership(node_of(name, incarnation), rng, lambda: WALL + self.now, **self._how, **how)
        self.machines[name] = machine
        self.effects[name] = []
        self.step(name, RingEntered(saved, seeds))
        return machine

    def step(self, name: str, event: Event) -> list[Effect]:
        """Step one machine and queue the messages that it sends."""
        machine = self.machines[name]
        effects = machine.step(event, self.now)
        self.effects[name] += effects
        for effect in effects:
            if isinstance(effect, Send) and frozenset((name, effect.name)) in self.links:
                assert unpack(pack(effect.message)) == effect.message
                self.on_the_way.append((machine.me, effect.name, effect.message))
        return effects

    def link(self, a: str, b: str) -> None:
        """Open a link."""
        self.links[frozenset((a, b))] = None
        for one, other in ((a, b), (b, a)):
            self.step(one, LinkOpened(other))

    def unlink(self, a: str, b: str) -> None:
        """Break a link and drop its messages in flight."""
        del self.links[frozenset((a, b))]
        self.on_the_way = deque(each for each in self.on_the_way if {each[0].name, each[1]} != {a, b})
        for one, other in ((a, b), (b, a)):
            if one in self.machines:
                self.step(one, LinkLost(other))

    def kill(self, name: str) -> None:
        """Stop a node without notifying its peers."""
        del self.machines[name]
        for pair in [pair for pair in self.links if name in pair]:
            self.unlink(*pair)

    def hear(self, name: str, sender: NodeId, message: RingMessage) -> list[Effect]:
        """Deliver a message to a machine as if ``sender`` had sent it."""
        return self.step(name, MessageReceived(sender.name, sender.incarnation, message))

    def run(self, most: int = 10_000) -> None:
        """Deliver all queued messages, including those that they cause."""
        for _ in range(most):
            if not self.on_the_way:
                return
            sender, name, message = self.on_the_way.popleft()
            if name in self.machines and self.passes(sender.name, name, message):
                self.hear(name, sender, message)
        raise AssertionError("they never come to rest")

    def wait(self, seconds: float) -> None:
        """Let time pass: every machine is ticked when it asked for it, and messages arrive at once."""
        end = self.now + seconds
        self.run()
        while True:
            due = [(at, name) for name, each in self.machines.items() if (at := each.next_deadline) is not None]
            at, name = min(due, default=(end, ""))
            if at >= end:
                self.now = end
                return
            self.now = max(self.now, at)
            self.step(name, Tick())
            self.run()

    # -- results

    def of(self, name: str, kind: type[E]) -> list[E]:
        """The effects of one type so far."""
        return [effect for effect in self.effects[name] if isinstance(effect, kind)]

    def told(self, name: str) -> list[str]:
        """Return the member events emitted so far."""
        return [shown(effect.event) for effect in self.of(name, Notify)]

    def forget(self) -> None:
        """Clear the recorded effects."""
        for effects in self.effects.values():
            effects.clear()

    def views(self, names: Iterable[str] = ()) -> dict[str, dict[str, State]]:
        """Return each machine's view of the member states."""
        return {
            name: {member.name: member.state for member in self.machines[name].members.values()}
            for name in names or self.machines
        }

    def agree(self) -> bool:
        """Whether all machines have the same digests."""
        return len({machine.digests for machine in self.machines.values()}) == 1


def shown(event: MemberEvent) -> str:
    """Format an event briefly.

    >>> from clusterkit.core.gossip.members import Member, MemberUp
    >>> shown(MemberUp(Member(node_of("b"))))
    'Up b'
    """
    return f"{type(event).__name__.removeprefix('Member')} {event.member.name}"


def sent(effects: Iterable[Effect], kind: type[M]) -> list[tuple[str, M]]:
    """The messages of one type among effects, with their recipients."""
    return [(each.name, each.message) for each in effects if isinstance(each, Send) and isinstance(each.message, kind)]
