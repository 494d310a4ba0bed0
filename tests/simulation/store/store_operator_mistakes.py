"""The actions of the operator in `tests.simulation.store.store_formation`. Each begins with a healthy ring of three."""

import asyncio
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

from clusterkit import ClusterError
from tests.simulation.store.store_formation import AUTO_REMOVE, LOSS, MERGE, MISTAKES, MISTYPED_RING, REFUSAL, Installer
from tests.simulation.store.store_ledger import KEYS

REPLICA_FILES = "store.sqlite*"
WITHOUT_HANDOVER = ("close", "kill", "crash")

# -- discovery, names and empty disks


async def first_start(operator: Installer) -> None:
    """Start three machines in any order, some of them with mistakes."""
    machines = [operator.new_machine() for _ in range(3)]
    for machine in operator.chance.sample(machines, 3):
        if operator.chance.random() < 0.7:
            await operator.start(machine)
        elif await operator.start_badly(machine, is_empty=True, is_known=False):
            operator.risk_second_store()  # the first machine may have started alone, and the others are a majority
        await operator.wait(2.0)


async def new_name(operator: Installer) -> None:
    """Replace a member by a new machine, which starts before or after the old one ends."""
    old, overlaps = operator.chance.choice(operator.members), operator.chance.random() < 0.5
    if not overlaps:
        await operator.retire(old)
    await operator.start_badly(operator.new_machine(), is_empty=True, is_known=False)
    await operator.let_clients_work()
    if overlaps:
        await operator.retire(old)


async def empty_disk(operator: Installer) -> None:
    """Restart a member that has lost its disk or its memory."""
    machine = operator.chance.choice(operator.members)
    how = await operator.stop(machine)
    operator.wipe(machine)
    await operator.wait(3.0)
    is_seed = operator.sim.address(machine) in operator.seeds()
    await operator.start_badly(machine, is_empty=True, is_known=is_seed or how != "leave")
    await operator.let_clients_work()


async def empty_disk_starts_first(operator: Installer) -> None:
    """After a power failure, the first machine to start has a new disk."""
    first, *others = operator.shuffled()
    for machine in operator.members:
        await operator.stop(machine, *WITHOUT_HANDOVER)
    operator.wipe(first)
    await operator.start_badly(first, is_empty=True, is_known=False)
    await operator.let_clients_work()
    await start_in_turn(operator, others)


async def restart_with_mistakes(operator: Installer) -> None:
    """Stop some or all members, and start them with their disks and with mistakes."""
    machines = operator.chance.sample(operator.members, operator.chance.randint(1, len(operator.members)))
    for machine in machines:
        await operator.stop(machine)
    operator.chance.shuffle(machines)
    for machine in machines:
        await operator.start_badly(machine, is_empty=False)
        await operator.wait()
    await operator.let_clients_work()


async def long_split(operator: Installer) -> None:
    """Cut a member off until the others may have removed it."""
    operator.cut_off(operator.chance.choice(operator.members))
    await asyncio.sleep(2.5 * AUTO_REMOVE)


async def long_split_of_five(operator: Installer) -> None:
    """Grow to five members, and cut off two, which may be the quorum of a key although they are the smaller side."""
    for _ in range(2):
        await operator.start(operator.new_machine())
    await operator.check()
    operator.cut_off(*operator.shuffled()[:2])
    await asyncio.sleep(3 * AUTO_REMOVE)
    await operator.check()
    for machine in operator.shuffled()[:2]:
        await operator.retire(machine, "leave")


async def lose_majority(operator: Installer) -> None:
    """Restart two members without their data, and let the third continue without a quorum."""
    survivor, *others = operator.shuffled()
    operator.risks.add(LOSS)
    for machine in others:
        await operator.stop(machine, "kill", "crash")
        operator.wipe(machine)
    await start_in_turn(operator, others)
    await operator.let_clients_work()
    store = operator.sim[survivor].store
    with suppress(ClusterError):
        if plan := await operator.sim.run(survivor, store.recovery_plan()):
            operator.note("recover", *plan.members)
            await operator.sim.run(survivor, store.recover(plan, timeout=5.0))


async def mistyped_ring(operator: Installer) -> None:
    """Restart some or all members with another ring id, and later with the right one."""
    machines = operator.shuffled()[: operator.chance.choice((1, 2, 3, 3))]
    for machine in machines:
        await operator.stop(machine, "leave", "leave", "close", "kill")
    for machine in operator.chance.sample(machines, len(machines)):
        await operator.start(machine, ring=MISTYPED_RING, has_client=False)
        await operator.wait()
    await operator.let_clients_work()
    for machine in machines:
        await operator.stop(machine, "leave", "close", "kill")
    await start_in_turn(operator, machines)


# -- foreign stores


async def second_cluster(operator: Installer) -> None:
    """Let three new machines serve clients as a cluster of their own, connect both, and then retire three members."""
    operator.risks.add(MERGE)
    machines = await start_apart(operator, has_client=True)
    await operator.let_clients_work()
    operator.members += machines
    await operator.check()
    for machine in operator.shuffled()[:3]:
        await operator.retire(machine, "leave")


async def old_machine_returns(operator: Installer) -> None:
    """Switch on one machine of a former cluster, whose values must not appear."""
    first, *others = await start_apart(operator, has_client=False)
    await asyncio.sleep(2.0)
    store, stale = operator.sim[first].store("carts"), operator.sim.ledger.forbid()
    await operator.sim.run(first, store.put(KEYS[0], [stale]))
    await asyncio.sleep(1.0)
    for machine in (first, *others):
        await operator.stop(machine, "kill")
    operator.members.append(first)
    operator.retired += others
    operator.warnings.add(REFUSAL)
    await operator.start_badly(first, is_empty=False)
    await operator.let_clients_work()
    await operator.check()
    await operator.retire(first, "leave")


async def start_apart(operator: Installer, *, has_client: bool) -> list[str]:
    """Start three machines whose discovery returns only each other."""
    machines = [operator.new_name() for _ in range(3)]
    for machine in machines:
        await operator.start(machine, discovery=[*map(operator.sim.address, machines)].copy, has_client=has_client)
    return machines


# -- rolled-back directories


async def roll_back(operator: Installer) -> None:
    """Restore a snapshot of one member, whose later state the others know."""
    machine = operator.chance.choice(operator.members)
    operator.warnings.add(LOSS)
    await take_snapshot(operator, machine)
    await operator.let_clients_work()
    await operator.stop(machine)
    operator.copy("snapshot", machine)
    await operator.start_badly(machine, is_empty=False)
    await operator.let_clients_work()


async def roll_back_with_witness(operator: Installer) -> None:
    """Restore a member that, with one that missed the latest writes, would be a quorum. The latter knows of its later state."""
    machine, witness, current = operator.shuffled()
    operator.warnings.add(LOSS)
    await take_snapshot(operator, machine)
    await operator.let_clients_work()
    await restore_behind_back(operator, machine, witness, current)


async def roll_back_unnoticed(operator: Installer) -> None:
    """Do the same with a snapshot that is later than all that the other member knows. Only the third can notice it."""
    machine, outdated, current = operator.shuffled()
    operator.risks.add(LOSS)
    await operator.stop(outdated, *WITHOUT_HANDOVER)
    await take_snapshot(operator, machine)
    await restore_behind_back(operator, machine, outdated, current)


async def take_snapshot(operator: Installer, machine: str) -> None:
    is_stopped = operator.chance.random() < 0.5
    if is_stopped:
        await operator.stop(machine, "close")
    operator.copy(machine, "snapshot")
    if is_stopped:
        await operator.start(machine)


async def restore_behind_back(operator: Installer, machine: str, outdated: str, current: str) -> None:
    """Let ``machine`` and ``current`` acknowledge writes. Then restore the first, and run it with ``outdated`` for a while."""
    if operator.sim.is_running(outdated):
        await operator.stop(outdated, *WITHOUT_HANDOVER)
    await operator.let_clients_work()
    await operator.stop(machine, *WITHOUT_HANDOVER)
    await operator.stop(current, *WITHOUT_HANDOVER)
    operator.copy("snapshot", machine)
    await start_in_turn(operator, [machine, outdated])
    await operator.let_clients_work()
    await operator.start(current)


async def restore_all(operator: Installer) -> None:
    """Restore the directories of all members, which deliberately undoes the writes since the backup."""
    for machine in operator.members:
        await operator.stop(machine, "close")
        operator.copy(machine, f"backup of {machine}")
    confirmed = deepcopy(operator.sim.ledger.confirmed)
    await start_in_turn(operator, operator.members)
    await operator.let_clients_work()
    for machine in operator.members:
        await operator.stop(machine)
        operator.copy(f"backup of {machine}", machine)
    operator.sim.ledger.confirmed = confirmed
    await start_in_turn(operator, operator.members)


# -- clones


async def first_start_from_image(operator: Installer) -> None:
    """Start three machines with copies of the store of a program that ran alone."""
    machines = [operator.new_machine() for _ in range(3)]
    await operator.start("image", "only itself")
    await operator.let_clients_work()
    await operator.stop("image", "leave", "close")
    operator.risks.add(LOSS)  # each copy is a quorum, so it may be used before it meets the others
    for machine in machines:
        operator.copy("image", machine, REPLICA_FILES)
    await start_in_turn(operator, machines)


async def clone_file(operator: Installer) -> None:
    """Add a member with a copy of another one's replicas, and later retire any member."""
    original, clone = operator.chance.choice(operator.members), operator.new_machine()
    operator.warnings.add(LOSS)
    operator.copy(original, clone, REPLICA_FILES)
    await operator.wait(3.0)
    await operator.start_badly(clone, is_empty=False)
    await operator.let_clients_work()
    await operator.check()
    await operator.retire(operator.chance.choice(operator.members))


async def clone_across_split(operator: Installer) -> None:
    """Start such a copy during a network split, so that each side seems to have a quorum."""
    original, neighbour, _ = operator.shuffled()
    clone = operator.new_machine()
    operator.risks.add(LOSS)
    operator.cut_off(neighbour, clone)
    await operator.wait()
    operator.copy(original, clone, REPLICA_FILES)
    await operator.start(clone)
    await operator.let_clients_work()
    await operator.check()
    await operator.retire(clone, "leave")


async def clone_machine(operator: Installer) -> None:
    """Run a copy of a whole machine for a while. It has the same name and another address."""
    original, clone = operator.chance.choice(operator.members), operator.new_name()
    operator.warnings.add(LOSS)
    operator.copy(original, clone)
    await operator.wait(3.0)
    await operator.start(clone, name=original)
    await operator.let_clients_work()
    await operator.stop(clone, "kill", "crash")


# -- stories


async def start_in_turn(operator: Installer, machines: list[str]) -> None:
    for machine in operator.chance.sample(machines, len(machines)):
        await operator.start(machine)
        await operator.wait()


ANYWHERE = {new_name: 6, empty_disk: 6, long_split: 1, long_split_of_five: 1, lose_majority: 2, second_cluster: 1}
"""The actions, with their weights."""
ON_DISK = ANYWHERE | {
    empty_disk_starts_first: 3,
    restart_with_mistakes: 2,
    mistyped_ring: 2,
    old_machine_returns: 2,
    roll_back: 2,
    roll_back_with_witness: 2,
    roll_back_unnoticed: 2,
    restore_all: 1,
    clone_file: 2,
    clone_across_split: 2,
    clone_machine: 2,
}


async def a_bad_day(root: Path, kind=None, expected=None, actions=None, mistakes=MISTAKES) -> Installer:
    """Run one seed, with the state directories in ``root``. ``actions`` follow an ordinary first start."""
    operator = Installer(root, kind, expected, mistakes)
    first, weights = first_start, ON_DISK if operator.kind == "disk" else ANYWHERE
    if actions is None:
        actions = operator.chance.choices([*weights], [*weights.values()], k=operator.chance.choice((1, 1, 2)))
        if operator.kind == "disk" and not operator.expected and operator.chance.random() < 0.2:
            first = first_start_from_image
    await operator.play([first, *actions])
    return operator
