"""The rules of the failure detector that tests can switch off, to see that they notice the mistake."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LivenessSafeguards:
    """Each field that is False is one mistake, which the tests must find."""

    indirect_probes: bool = True
    """Others are asked before a member is accused."""
    suspicion: bool = True
    """An accusation can be refuted before it is a verdict."""
    confirmations: bool = True
    """A suspicion is short only when others confirm it."""
    stale_probes: bool = True
    """A probe begun before a refutation proves nothing after it."""
    refutation_raises: bool = True
    """A refutation has a higher number than what it refutes."""
    proof_of_life: bool = True
    """An answer during a suspicion restarts it."""
    lag_voids: bool = True
    """A probe during which the own loop was late is void."""
    stall_protection: bool = True
    """After a stall, a member accuses no other for a while."""
    grace: bool = True
    """A loop that is a little late reads before it judges."""
    pulse: bool = True
    """Stalls between two deadlines are noticed."""
    local_health: bool = True
    """A member that has trouble itself is slower to judge."""
    second_observer: bool = True
    """One refused dial alone is no verdict while others could confirm it."""
    refusal_window: bool = True
    """A refused dial is forgotten after a while."""
    boots: bool = True
    """A refused dial accuses only the boot that was dialled."""
    tellers: bool = True
    """A few speak for all."""
