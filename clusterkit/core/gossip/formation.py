"""Decides whether a node has evidence that its ring is the whole cluster, and so may create the ring's store. Pure.

Silence is never evidence. docs/contributing/design/formation.md explains the rules:

1. Every other worker of the group on this machine has been met.
2. No seed refuses the cookie, or the setting ``encryption``.
3. With `Config.expected_machines`, the ring has that many machines, and also a majority of the seeds' machines unless no seed
   is silent. The value 1 overrides silent seeds.
4. Otherwise the node has no seeds, or a majority of the seeds' machines are in the ring, or one is and all others refuse
   the connection. A port that is not published refuses too, so that is not enough for a machine that is alone,
   unless its cluster is on loopback.

`clusterkit store create` overrides the last two rules once. The store itself checks that no member of the ring has a store already.

A seed that begins to refuse the cookie only later does not make a member unready while it uses no store.
"""

from collections.abc import Collection, Iterable, Sequence
from enum import Enum
from typing import NamedTuple

from clusterkit.base.identity import NodeId, format_host_port, is_loopback

_SHOWN = 5  # seeds or workers that a message lists
_PORTS = "the firewall, and that each port is published and fits listen="
_FORCE = (
    "If this is the first start of the cluster, run `clusterkit store create` once against this node. (The setting"
    " expected_machines=1 does the same at every start, so remove it afterwards if you use that.)"
)


class SeedState(Enum):
    """The state of a seed, as far as a node knows it."""

    MEMBER = "member"
    """The seed is a member of the ring, a former member, or this node itself."""
    REFUSES = "refuses"
    """The seed's machine answers that nothing listens on the port."""
    REJECTS = "rejects"
    """A node is running there, and does not accept this node's cookie or its setting ``encryption``."""
    UNKNOWN = "unknown"


class SeedReport(NamedTuple):
    """One address of a seed, or a seed that has no address."""

    seed: str
    machine: str
    state: SeedState
    problem: str = ""
    is_late: bool = False
    """Whether the seed began to refuse the cookie only when this node had been running for a while."""
    has_other_encryption: bool = False
    """Whether the seed rejects this node because one of them requires encryption, and the other does not encrypt."""


def machine_of(host: str, port: int) -> str:
    """Return the machine of an address. On loopback each port is a machine, so that a laptop can imitate a cluster.

    >>> machine_of("10.0.0.1", 7022), machine_of("127.0.0.1", 7022)
    ('10.0.0.1', '127.0.0.1:7022')
    """
    return format_host_port(host, port) if is_loopback(host) else host


def count_machines(members: Iterable[NodeId], *, is_group: bool) -> int:
    """Return on how many machines some members run. In a group, a host is one machine even on loopback."""
    return len({node.host if is_group else machine_of(node.host, node.port) for node in members})


def missing_workers(workers: Collection[str]) -> str:
    """Check rule 1 of this module: this node must have met every other worker of its group on this machine.

    ``workers`` are the workers that have not been met. Return the problem and its remedy, or "" if the rule holds.
    """
    if not workers:
        return ""
    return (
        f"is waiting for other workers on this machine, which are running but have not answered ({_listed(workers)})."
        " They may have data. If they are stuck or have another cookie, stop them"
    )


def rejecting_seeds(seeds: Sequence[SeedReport] | None) -> str:
    """Check rule 2 of this module: no seed may reject this node's cookie or its setting ``encryption``.

    Return the problem and its remedy, or "" if the rule holds.
    """
    if differing := [seed.seed for seed in seeds or () if seed.has_other_encryption]:
        return (
            f"has seeds with another setting of encryption ({_listed(differing)}), so a store may exist without its"
            " knowledge. If any node has CLUSTERKIT_ENCRYPTION=required, all others must encrypt too"
        )
    if not (rejecting := [seed.seed for seed in seeds or () if seed.state is SeedState.REJECTS]):
        return ""
    return (
        f"has seeds that refuse its cookie ({_listed(rejecting)}), so a store may exist without its knowledge."
        " Give all nodes the same cookie, or remove those seeds if they belong to another cluster"
    )


def missing_machines(machines: int, expected: int, seeds: Sequence[SeedReport] | None) -> str:
    """Check rule 3 of this module: the ring must have the ``expected`` number of machines.

    If a seed is silent and ``expected`` is above 1, `missing_seeds` must pass too. Return the problem and its remedy,
    or "" if the rule holds.
    """
    if machines >= expected:
        is_silent = any(seed.state is SeedState.UNKNOWN for seed in seeds or ())
        return missing_seeds(seeds) if is_silent and expected > 1 else ""
    problems = _problems(seeds or ())
    return (
        f"has met {machines} of the {expected} machines that expected_machines asks for"
        f"{f' ({problems})' if problems else ''}. Start the others, and check the seeds, {_PORTS}. {_FORCE}"
    )


def shared_address(members: Iterable[NodeId]) -> str:
    """Return the cause and the remedy if live members announce the same address, and otherwise an empty string.

    Containers on different machines do that, and then count as one machine.
    """
    first: dict[str, NodeId] = {}
    for node in members:
        if (other := first.setdefault(node.address, node)).name != node.name:
            return (
                f"has members that announce the same address ({other.name} and {node.name} at {node.address}), as"
                " containers on different machines do. On each machine, set advertise= or CLUSTERKIT_ADVERTISE to the"
                " address at which the others reach it"
            )
    return ""


def missing_seeds(seeds: Sequence[SeedReport] | None, *, trusts_refusals: bool = True) -> str:
    """Check rule 4 of this module: enough of the seeds' machines must be in the ring.

    ``seeds`` is None for a node without seeds. ``trusts_refusals`` says whether a seed that refuses the connection may
    be taken for stopped. Return the problem and its remedy, or "" if the rule holds.
    """
    if seeds is None:
        return ""
    machines = {seed.machine for seed in seeds}
    unknown = {seed.machine for seed in seeds if seed.state in (SeedState.UNKNOWN, SeedState.REJECTS)}
    joined = {seed.machine for seed in seeds if seed.state is SeedState.MEMBER} - unknown
    has_majority = 2 * len(joined) > len(machines)
    others_refuse = trusts_refusals and joined and not unknown
    if has_majority or others_refuse:
        return ""
    return f"{_unreached(seeds)}. Start the seeds, or check their addresses, the cookie, {_PORTS}. {_FORCE}"


def overridden_seeds(seeds: Sequence[SeedReport] | None) -> str:
    """Describe the unreached seeds that a forced first start ignores, or return "" if `missing_seeds` passes."""
    return _unreached(seeds or ()) if missing_seeds(seeds) else ""


def stopped_seeds(seeds: Sequence[SeedReport] | None) -> str:
    """Return what `overridden_seeds` does, but count a seed that refuses connections as silent.

    Such a seed may merely be stopped.
    """
    as_silent = [
        seed._replace(state=SeedState.UNKNOWN) if seed.state is SeedState.REFUSES else seed for seed in seeds or ()
    ]
    return overridden_seeds(as_silent or None)


def _unreached(seeds: Sequence[SeedReport]) -> str:
    problems = _problems(seeds) or "its discovery has returned no seeds"
    return f"has not reached a majority of its seeds ({problems}), so a store may exist without its knowledge"


def _problems(seeds: Sequence[SeedReport]) -> str:
    return _listed([f"{seed.seed}: {seed.problem}" for seed in seeds if seed.state is not SeedState.MEMBER])


def _listed(lines: Collection[str]) -> str:
    more = f"; and {len(lines) - _SHOWN} more" if len(lines) > _SHOWN else ""
    return "; ".join([*lines][:_SHOWN]) + more
