"""The program that each node of the registry scenario runs: it changes its services, and looks up those of others."""

import asyncio
from contextlib import suppress
from random import Random

from clusterkit import Node, NoOffer, OfferTimeout, ServiceOnline, UsageError
from clusterkit.runtime import now, rng
from tests.simulation.actors.actor_faults import LATE
from tests.simulation.registry.registry_evidence import (
    CHECK_TAKES,
    FAILURES,
    FIRST,
    INTERVAL,
    RESOURCES,
    Health,
    Registries,
    Service,
    Worker,
)

CHANGES = ("register", "register", "update", "update", "health", "health", "deregister", "actor", "ready", "too large")


async def begin(evidence: Registries, node: Node) -> None:
    """Set up a node, and sometimes change its services before it joins."""
    await evidence.begin(node)
    life = evidence.life(node.id.name)
    chance = rng(f"begin {life}")
    for _ in range(chance.choice([0, 4])):
        await change(evidence, life, chance)


async def work(evidence: Registries, node: Node) -> None:
    """Change, wait for and look up services until the run ends."""
    life = evidence.life(node.id.name)
    chance = rng(f"work {life}")
    longest_gap = chance.choice([0.6, 4.5, 4.5])
    while evidence.sending:
        await evidence.plan.sleep(longest_gap * chance.random())
        match chance.choice(["wait", "resolve", *["change"] * 5]):
            case "wait":
                await wait(evidence, node, chance)
            case "resolve":
                resolve(evidence, node, chance)
            case _:
                await change(evidence, life, chance)


async def change(evidence: Registries, life: str, chance: Random) -> None:
    """Make one change to the services of a node, and to their model."""
    node, mine = evidence.nodes[life], evidence.registered[life]
    service = f"m{chance.randrange(2)}", chance.choice(RESOURCES)
    requirements = tuple(chance.sample(("common", "never offered", *RESOURCES), chance.randrange(3)))
    entry = mine.services.get(service)
    match chance.choice(CHANGES):
        case "actor":
            await start_or_stop(evidence, life, service[0])
        case "ready" if node.id.name != FIRST:
            evidence.set_ready(node, chance.random() < 0.8)
        case "update" if entry:
            await update(evidence, life, service, requirements, chance)
        case "too large" if entry and not entry.is_stopped:
            with suppress(UsageError):
                await entry.registration.update(meta={"v": 0, "text": "x" * 4_070}, requirements=requirements)
                evidence.wrong.append(f"{life} accepted metadata that is too large at {now():.3f}")
        case "health" if entry and entry.health:
            entry.health.state = chance.choice(FAILURES) if entry.health.state == "well" else "well"
            mine.note_change(2 * INTERVAL + CHECK_TAKES)  # a check that hangs takes an interval of its own
        case "deregister" if entry:
            if chance.random() < 0.5:
                await entry.registration.deregister()
            else:
                await node.services.deregister(*service)
            del mine.services[service]
            mine.note_change()
        case _:
            await register(evidence, life, service, requirements, chance)


async def register(
    evidence: Registries, life: str, service: Service, requirements: tuple[str, ...], chance: Random
) -> None:
    """Register a service, whose health check may fail from the start. Sometimes the caller gives up."""
    replaced = evidence.registered[life].services.get(service)
    health = Health(chance.random() < 0.5, chance.choice([*["well"] * 12, *FAILURES]))
    try:
        async with asyncio.timeout(chance.choice([None, None, None, CHECK_TAKES / 5])):
            await evidence.register(life, service, requirements, chance.choice([health, health, None]))
    except TimeoutError:
        return  # a cancelled registration changes nothing
    except UsageError as error:
        if life in evidence.ends:
            raise
        evidence.wrong.append(f"{life} could not register at {now():.3f}: {error}")
        return
    if replaced:
        await replaced.registration.deregister()  # this must do nothing


async def start_or_stop(evidence: Registries, life: str, module: str) -> None:
    """Start the actor of a module, or stop it if it runs."""
    node, mine = evidence.nodes[life], evidence.registered[life]
    mine.note_change()
    if module in mine.actors:
        mine.actors.pop(module).stops_alone = True
        await node.stop(module)
    else:
        mine.actors[module] = Worker(evidence)
        await node.start(mine.actors[module], name=module)
    for service, entry in mine.services.items():
        if service[0] == module:
            entry.is_stopped = module not in mine.actors


async def update(
    evidence: Registries, life: str, service: Service, requirements: tuple[str, ...], chance: Random
) -> None:
    """Change the metadata of a service, its requirements, or both."""
    mine = evidence.registered[life]
    entry, changes = mine.services[service], {}
    parts = chance.choice([["meta"], ["requirements"], ["meta", "requirements"]])
    if "meta" in parts:
        entry.version = evidence.new_version(life, service)
        changes["meta"] = {"v": entry.version}
    if "requirements" in parts:
        changes["requirements"] = entry.requirements = requirements
    mine.note_change()
    await entry.registration.update(**changes)


async def wait(evidence: Registries, node: Node, chance: Random) -> None:
    """Wait for some resources, whenever they appear."""
    began, timeout, name = now(), 3.0 * chance.random(), node.id.name
    wanted = chance.sample(RESOURCES, chance.randint(1, 2))
    complete = [began]

    def note(_: ServiceOnline) -> None:
        if all(map(node.services.offers, wanted)):
            complete.append(now())

    end = node.services.on(ServiceOnline, note)
    try:
        found = await node.services.wait_for(*wanted, timeout=timeout)
    except OfferTimeout as error:
        there = [each for each in wanted if node.services.offers(each)]
        told = set(error.missing) == set(wanted) - set(there) != set()
        right = told and began + timeout <= now() <= evidence.awake(name, began + timeout) + LATE
        outcome = f"{error.missing} missed, {there} there"
    else:
        right = found == {each: node.services.offers(each) for each in wanted} and all(found.values())
        right = right and now() <= evidence.awake(name, complete[-1]) + LATE
        outcome = f"found {found}, all there at {complete[-1]:.3f}"
    finally:
        end()
    if not right:
        evidence.wrong.append(f"{name} waited for {wanted} from {began:.3f} to {now():.3f}, {timeout:.3f}: {outcome}")


def resolve(evidence: Registries, node: Node, chance: Random) -> None:
    """Resolve one of several resources."""
    resource = chance.choice(("common", *RESOURCES))
    offers = node.services.offers(resource)
    try:
        chosen = [
            node.services.resolve(resource),
            node.services.resolve(resource, "least"),
            node.services.resolve(resource, "ring", key=str(chance.random())),
        ]
    except NoOffer as error:
        if offers or error.missing != (resource,):
            evidence.wrong.append(f"{node.id.name} resolved none of {offers}: {error.missing} at {now():.3f}")
    else:
        if not all(each in offers for each in chosen):
            evidence.wrong.append(f"{node.id.name} resolved {chosen}, of {offers} at {now():.3f}")
