"""Switches for the failure detector's rules. Tests turn off one at a time, to show that it is needed."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LivenessSafeguards:
    """Setting a field to False introduces one bug, which the tests must detect."""

    indirect_probes: bool = True
    """Others are asked before a member is accused."""
    suspicion: bool = True
    """An accused member has time to refute before it is declared down."""
    confirmations: bool = True
    """A suspicion is short only when others confirm it."""
    stale_probes: bool = True
    """A failed probe is ignored if its target has refuted since the probe began."""
    refutation_raises: bool = True
    """A refutation has a higher number than the accusation."""
    proof_of_life: bool = True
    """An answer during a suspicion restarts it."""
    lag_voids: bool = True
    """A probe is discarded if this node's event loop was late during it."""
    stall_protection: bool = True
    """After a stall, a member accuses no other for a while."""
    grace: bool = True
    """An event loop that is slightly late reads its sockets before it judges."""
    pulse: bool = True
    """Stalls between two deadlines are noticed."""
    local_health: bool = True
    """An overloaded member takes longer to judge."""
    second_observer: bool = True
    """A single refused dial is not a verdict while other members could confirm it."""
    refusal_window: bool = True
    """A refused dial is forgotten after a while."""
    incarnations: bool = True
    """A refused dial counts only against the incarnation that was dialled."""
    tellers: bool = True
    """Only a few members report a verdict that all have reached."""
