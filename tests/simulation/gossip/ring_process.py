"""A process of the ring model, with its saved state and the messages in transit to it."""

from dataclasses import dataclass, field
from typing import NamedTuple

from clusterkit.core.gossip.replication.entry import Claim, Writer
from clusterkit.core.gossip.replication.frames import Clock, Delta, EntryChange, Full
from clusterkit.core.gossip.replication.state import RingState


@dataclass(slots=True)
class File:
    """What a process saved."""

    incarnation: int
    state: Full
    had: int


@dataclass(slots=True, eq=False)
class Process:
    """One process; its name may be that of another."""

    number: int
    name: str
    skew: float
    state: RingState
    port: int = 0
    island: int = 0
    had: int = 0  # the events that it incorporated
    brought: int = 0  # those of them that came from outside of its view
    running: bool = True
    out: bool = False  # it was told that it is no member any more
    ready: bool = False
    files: list[File] = field(default_factory=list)
    heard: dict[str, Claim] = field(default_factory=dict)
    checked: tuple[object, ...] = ()
    incorporated: list[EntryChange] = field(default_factory=list)  # changes that are not in `had` yet

    @property
    def writer(self) -> Writer:
        return self.state.me


class Told(NamedTuple):
    """A frame in transit, and what the record knows about it."""

    to: Process
    sender: Writer
    frame: EntryChange | Delta | Full | Clock | tuple[str, Claim]
    had: int
    asked: Process | None = None
