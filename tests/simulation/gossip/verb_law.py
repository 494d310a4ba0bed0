"""The law of membership: whole nodes come to agree with the model, and so does everything that they tell a program.

The checks only wait and read. They call no verb, so they cannot repair a ring.
"""

import asyncio

from clusterkit.runtime import now
from tests.simulation.gossip.verb_model import AWAY, HOME, OUTSIDE, REMOVED

KEYS = [f"key {number}" for number in range(10)]


async def eventually(check, *arguments, timeout=30.0):
    """Return soon after a check first holds, or raise its last failure."""
    deadline, pause = now() + timeout, 0.001
    while True:
        try:
            return check(*arguments)
        except AssertionError:
            if now() > deadline:
                raise
        await asyncio.sleep(pause)
        pause = min(1.5 * pause, 0.5)


def expect(subject, found, expected):
    assert found == expected, f"{subject}: {found}, but expected {expected}"


class Law:
    def __init__(self, sim, model):
        self.sim = sim
        self.model = model
        self.watchers = {}
        self.services = {}
        self.removed = set()  # incarnations, which may not have heard of it yet

    def has_heard(self, *names):
        """Check that some nodes know their own place, and the list of their ring. The default is all running ones."""
        for name in names or self.model.at(HOME, AWAY, OUTSIDE, REMOVED):
            ring, place = self.sim[name].ring, self.model.places[name]
            listed = self.model.lists.get(place, {name: {1}})
            expect(f"the ring of {name}", ring.id, place if place in self.model.lists else "")
            expect(f"the list of {name}", list(ring.weights), sorted(listed))
            for member in ring.members:
                assert member.node.incarnation or member.is_out, f"{member.name} is up on {name} before it has answered"
                assert member.weight in listed[member.name], f"the weights of {name}: {ring.weights}, not {listed}"
                if self.model.places[member.name] == ring.id:
                    expect(f"the incarnation that {name} lists", member.node, self.sim[member.name].id)
                    assert member.node not in self.removed, f"{member.name} has not returned"

    def is_settled(self):
        self.has_heard()
        for name in self.model.at(HOME, AWAY):
            ring = self.sim[name].ring
            present = self.model.at(ring.id)
            states = {member.name: str(member.state) for member in ring.members}
            expect(f"the states on {name}", states, {one: "alive" if one in present else "down" for one in states})
            expect(f"whom {name} reaches", [node.name for node in ring.alive], present)
            expect(f"whom {name} can use", [member.name for member in ring.members if member.available], present)
            expect(f"the roles on {name}", [ring.member(one).meta.get("role") for one in present], present)
            expect(f"the quorum of {name}", ring.quorum(), 2 * len(present) > len(states))
            expect(f"the owners on {name}", self.owners(name), self.owners(present[0]))
        for name in self.model.at(OUTSIDE, REMOVED):
            owners = (self.sim[name].id,) if self.model.places[name] == OUTSIDE else ()
            expect(f"the owners on {name}", set(self.owners(name)), {owners})
            expect(f"the quorum of {name}", self.sim[name].ring.quorum(), self.model.places[name] == OUTSIDE)

    def owners(self, name):
        return [self.sim[name].ring.range(key, alive=alive) for key in KEYS for alive in (False, True)]

    def has_reported(self, name):
        ring, watcher = self.sim[name].ring, self.watchers[name]
        others = {member.name: member for member in ring.members if member.name != name}
        running = {self.sim[other].id for other in self.model.at(ring.id) if other != name}
        expect(f"monitor_nodes on {name}", sorted(watcher.online), self.model.at(ring.id))
        for table in (watcher.by_callback, watcher.by_stream):
            expect(f"wrong events on {name}", table.mistakes, [])
            expect(f"the members by the events of {name}", describe(table.members), describe(others))
            expect(f"the incarnations that are up by the events of {name}", table.connected, running)
            expect(f"running members whose end was reported to {name}", table.ended & running, set())

    async def check(self):
        await eventually(self.is_settled)
        await asyncio.sleep(1)  # longer than a node takes to save its ring, and to dial a seed again
        await eventually(self.is_settled)
        for name in self.model.at(HOME, AWAY):
            await self.sim.run(name, self.sim[name].ring.converged(20))
            await eventually(self.has_reported, name, timeout=0.01)
            await self.sim.run(name, self.talk(self.sim[name]))
        if self.services:
            await self.check_services()

    async def talk(self, node):
        for name in self.model.at(node.ring.id):
            watcher = node.ref(type(self.watchers[name]), "watcher", on=name).proxy
            await watcher.note(node.id.name)
            expect(f"the casts to {name}", await watcher.take_notes(), [node.id.name])

    async def check_services(self):
        names = self.model.at(HOME)
        members = [self.services[name] for name in names]

        def has_arrived(number):
            expect("publications", [member.heard.count(number) for member in members], [1] * len(members))

        for index, name in enumerate(names):
            offers = self.sim[name].services.offers("watching")
            expect(f"the offers on {name}", sorted(offer.peer.name for offer in offers), names)
            async with asyncio.timeout(60):
                number = await self.sim.run(name, members[index].use(members[index - 1]))
            await eventually(has_arrived, number)
        if len(names) >= 3 and not self.model.down:  # the store restores its copies, so that another member may go
            async with asyncio.timeout(120):
                while not (await self.sim.run(names[0], self.sim[names[0]].store.status())).can_stop:
                    await asyncio.sleep(0.5)


def describe(members):
    return {name: (member.node, member.state, member.weight) for name, member in members.items()}
