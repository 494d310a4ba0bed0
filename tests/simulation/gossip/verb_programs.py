"""Generates users' programs of `insert`, `remove`, `join`, `leave`, `meet` and `update`, and runs them on whole nodes.

Each step changes the nodes through their public interface, and the model as the guide says. A node calls a verb as soon
as it has heard of the last one. It is removed or killed only after all have heard, because what it alone knows may be
lost. A race drops these rules, and accepts each outcome on which the nodes agree.
"""

import asyncio
import os
from contextlib import suppress
from random import Random
from unittest.mock import patch

from clusterkit import AlreadyInRing, Config, Node
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.gossip.verb_law import Law, eventually
from tests.simulation.gossip.verb_model import AWAY, HOME, OUTSIDE, REMOVED, STOPPED, Model, Setup
from tests.simulation.gossip.verb_users import Services, Watcher

REMOVE_AFTER = 25  # seconds


class Groups(SimCluster):
    """Each machine runs ``Node("home")``, with a host name and a local folder of its own. They start one at a time."""

    folder = None

    async def _live(self, life, seeds, ready):
        network, local = life.network, self.folder / f"{life.name} at {self.loop.time()}"
        node = Node(HOME, seeds=seeds, listen=network.host, cookie=COOKIE, config=self._config, network=network)
        with (
            patch("socket.gethostname", lambda: life.name.split("-")[1]),
            patch.dict(os.environ, CLUSTERKIT_LOCAL_DIR=str(local)),
        ):
            await node.__aenter__()
        try:
            self._locks.attach(node)
            await self._app(node)
            ready.set_result(node)
            await life.leaving.wait()
        finally:
            await node.aclose(drain=life.leaving.is_set())


class Program:
    def __init__(self, seed, folder):
        setup = self.setup = Setup.draw(seed)
        self.chance = Random(f"{seed}:steps")
        self.names = [f"{HOME}-{name}-1" if setup.is_group else name for name in "abcde"[: setup.size]]
        self.sim = (Groups if setup.is_group else SimCluster)(
            [],
            app=self.open,
            ring=HOME,
            config=Config(
                auto_remove_after=REMOVE_AFTER if setup.removes_automatically else None,
                leave_on_close=setup.leave_on_close,
            ),
            conditions=Conditions(latency=setup.latency),
            state_dir=folder if setup.has_directories else None,
        )
        self.sim.folder = folder
        self.model = Model()
        self.law = Law(self.sim, self.model)
        self.rounds = []
        self.story = [str(setup)]

    async def run(self):
        """Raise if the law is broken. The error has the program as a note."""
        try:
            async with self.sim:
                await self.form()
                for _ in range(self.chance.randint(3, 5 if self.setup.has_services else 12)):
                    await self.step()
                await self.check()
        except Exception as error:
            error.add_note("\n".join(self.story))
            raise

    async def open(self, node):
        self.law.watchers[node.id.name] = watcher = Watcher()
        self.law.services.pop(node.id.name, None)
        await node.start(watcher, name="watcher")
        node.ring.announce("role", node.id.name)

    async def form(self):
        first = self.names[0]
        for name in self.names:
            seeds = {"none": [], "first": [first], "all": self.names}[self.setup.seeds]
            await self.sim.start(name, seeds=seeds)
            if not seeds:
                await self.call(first, "insert", self.address(name))
            self.model.join(name)
        if self.setup.has_second_ring:
            await self.sim.start("z", seeds=[])
            await self.call("z", "leave")
            await self.call("z", "join", AWAY)
            self.model.join("z", AWAY)
        await self.check()

    async def check(self):
        if self.story[-1].endswith("check"):
            return
        self.note("check")
        await eventually(self.law.is_settled)
        for name in self.model.at(HOME):
            if self.setup.has_services and name not in self.law.services:
                self.law.services[name] = services = Services(self.rounds)
                await self.sim.run(name, self.sim[name].start(services))
        await self.law.check()

    # -- drawing

    async def step(self):
        steps = []
        while not steps:
            absent = [name for name in self.names if self.model.places[name] != HOME]
            name = self.chance.choice(self.names + absent)
            steps = self.steps_for(name)
        by = self.chance.choice(self.others(name))
        if self.setup.has_services and name not in absent:
            await self.check()
        await self.heard(name, by)
        await self.chance.choice(steps)(name, by)
        if self.setup.removes_automatically and self.model.down:
            await self.return_or_expire()
        if self.chance.random() < 0.25:
            await self.check()
        else:
            await asyncio.sleep(self.chance.choice([0, 0, 0, 0.001, 0.03, 0.2, 1.5, 3]))

    def steps_for(self, name):
        place, others, setup = self.model.places[name], self.others(name), self.setup
        if not others or (place == HOME and setup.has_services and (len(others) < 2 or self.model.down)):
            return []  # the store would lose its quorum
        steps = {
            HOME: [self.remove, self.remove, self.leave, self.cancel_leave, self.stop, self.kill, self.cut_off],
            REMOVED: [self.insert, self.insert, self.join, self.leave, self.restart],
            OUTSIDE: [self.join, self.join, self.join, self.insert, self.stop],
            STOPPED: [self.join, self.join, self.join, self.insert],
            AWAY: [self.join, self.join, self.insert],
        }[place]
        if name in self.model.lists[HOME]:
            steps += [self.update, self.update, self.insert, self.remove]
        if place == HOME:
            steps += [self.restart, self.remove_and_insert]
        if place == HOME and setup.removes_automatically and len(others) > 1:
            steps += [self.cut_off_for_long] * 4
        if place in (HOME, REMOVED) and not setup.has_services:
            steps += [self.race] + [self.move] * 3 * setup.has_second_ring
        if place == HOME and len(others) > 1 and not (setup.has_services or setup.removes_automatically):
            steps += [self.miss_changes] * 2
        if place == HOME and setup.has_directories:
            steps += [self.restore_after_removal]
        if place == REMOVED and len(others) > 1 and not setup.has_services:
            steps += [self.insert_and_die]
        return steps

    def others(self, name):
        return [other for other in self.model.at(HOME) if other != name]

    def address(self, name):
        return f"{name}@{self.sim.address(name)}"

    def note(self, text):
        self.story.append(f"{self.sim.loop.time():9.4f} {text}")

    async def call(self, name, verb, *arguments, **options):
        self.note(f"{name}.{verb}{arguments} {options or ''}")
        async with asyncio.timeout(60):
            await self.sim.run(name, getattr(self.sim[name].ring, verb)(*arguments, **options))

    async def heard(self, *names):
        await eventually(self.law.has_heard, *(name for name in names if self.model.places[name] != STOPPED))

    async def callers(self, name, by):
        """Return one member, or two that will make a change at the same moment."""
        callers = sorted({by, self.chance.choice([by, *self.others(name)])})
        await self.heard(*callers)
        return callers

    def removed(self, name, *, is_automatic=False):
        if self.model.places[name] == HOME:
            self.law.removed.add(self.sim[name].id)
        self.model.remove(name, is_automatic=is_automatic)

    # -- steps: each concerns the node ``name``, and may use the member ``by``

    async def insert(self, name, by):
        weight = self.chance.choice([None, None, 2, 5])
        names = {name}
        if self.chance.random() < 0.3:
            names.update(self.model.at(REMOVED))
        addresses = sorted(map(self.address, names))
        callers = await self.callers(name, by)
        await asyncio.gather(*(self.call(caller, "insert", *addresses, weight=weight) for caller in callers))
        await self.outlast_repeated(names, [weight])
        for inserted in names:
            self.model.insert(inserted, weight)

    async def remove(self, name, by):
        await self.heard()
        callers, names = await self.callers(name, by), [name]
        if not self.setup.has_services and self.chance.random() < 0.2:
            names += [other for other in self.others(name) if other not in callers][:1]
        await asyncio.gather(*(self.call(caller, "remove", *names) for caller in callers))
        for removed in names:
            self.removed(removed)

    async def remove_and_insert(self, name, by):
        await self.heard()
        await self.call(by, "remove", name)
        self.removed(name)
        await asyncio.sleep(self.chance.randrange(6) * self.setup.latency)
        await self.call(by, "insert", self.address(name))
        self.model.insert(name)

    async def insert_and_die(self, name, by):
        """The member dies when its news has arrived, and before it can have invited the node."""
        await self.check()
        await self.call(by, "insert", self.address(name))
        while not all(name in self.sim[other].ring for other in self.others(name)):
            await asyncio.sleep(self.setup.latency / 4)
        self.model.insert(name)
        self.crash(by)

    async def update(self, name, by):
        weights = {caller: self.chance.randint(2, 9) for caller in await self.callers(name, by)}
        await asyncio.gather(*(self.call(caller, "update", name, weight=weights[caller]) for caller in weights))
        await self.outlast_repeated([name], weights.values())
        self.model.update(name, *weights.values())

    async def outlast_repeated(self, names, weights):
        """Let the clock advance if a member was given a weight that it had already.

        The next caller would then seem to have heard of that change. Its own is concurrent, and wins only if later.
        """
        if any(self.model.lists[HOME].get(name, set()).intersection(weights) for name in names):
            await asyncio.sleep(0.002)

    async def leave(self, name, by):
        await self.call(name, "leave")
        self.model.leave(name)

    async def cancel_leave(self, name, by):
        ring, timeout = self.sim[name].ring, self.chance.uniform(0, 12) * self.setup.latency
        timeout += self.chance.choice([0, 0.05, 0.05])  # a leave waits that long for late requests
        self.note(f"{name} leaves, and cancels that after {timeout:.4f} s")
        with suppress(TimeoutError):
            await self.sim.run(name, asyncio.wait_for(ring.leave(), timeout))
        assert name in ring, f"the list of {name} lacks {name}"
        if not ring.id:
            self.model.leave(name)

    async def join(self, name, by):
        place, way = self.model.places[name], self.chance.choice(["seed", "seed", "meet", "insert"])
        if place == AWAY:
            await self.leave(name, by)
            self.forget_ends(name)
        if place == STOPPED:
            await self.heard()
            seeds = self.names if self.setup.is_group else [by] * (way == "seed")
            self.note(f"{name} starts with the seeds {seeds}")
            await self.sim.start(name, seeds=seeds)
        else:
            await self.call(name, "join", HOME, [self.sim.address(by)] * (way == "seed"))
        self.model.join(name)
        if way == "seed":
            assert len(self.sim[name].ring) > 1, f"{name} is alone after its join"
            return
        pairs = self.chance.choice([[(name, by)], [(by, name)], [(name, by), (by, name)]])
        if way == "insert" and (name, by) in pairs:
            self.model.lists[HOME][by].add(1)  # an insertion also sets a weight
        await asyncio.gather(*(self.call(one, way, self.address(other)) for one, other in pairs))
        assert way == "insert" or all(other in self.sim[one].ring for one, other in pairs), "a meet had no effect"

    async def move(self, name, by):
        await self.leave(name, by)
        self.forget_ends(name)
        await self.call(name, "join", AWAY, [self.sim.address("z")])
        self.model.join(name, AWAY)

    def forget_ends(self, name):
        """A node that has moved was rightly told that running members are gone."""
        self.law.watchers[name].by_callback.ended.clear()
        self.law.watchers[name].by_stream.ended.clear()

    async def stop(self, name, by):
        stays = self.setup.has_directories and not self.setup.leave_on_close
        if stays:
            await self.heard()
        self.note(f"{name} stops")
        await self.sim.stop(name)
        if not stays:
            self.model.leave(name)
        self.model.kill(name)

    def crash(self, name):
        reset = self.chance.random() < 0.7
        self.note(f"{name} {'is killed' if reset else 'loses power'}")
        self.sim.crash(name, reset=reset)
        self.model.kill(name)

    async def kill(self, name, by):
        await self.heard()
        self.crash(name)

    async def restart(self, name, by):
        await self.kill(name, by)
        await self.join(name, by)

    async def restore_after_removal(self, name, by):
        await self.update(name, by)
        await self.check()
        await self.remove(name, by)
        await self.restart(name, by)

    async def outage(self, name, meanwhile):
        await eventually(self.law.is_settled)
        if self.chance.random() < 0.5:
            self.note(f"{name} is paused")
            self.sim.pause(name)
        else:
            self.note(f"{name} is cut off")
            self.sim.partition(name, sorted(set(self.model.places) - {name}))
        await meanwhile()
        self.note(f"the outage of {name} ends")
        self.sim.resume(name)
        self.sim.heal()
        await self.check()

    async def cut_off(self, name, by):
        async def meanwhile():
            await asyncio.sleep(self.chance.choice([0, 2, 9]))
            if self.chance.random() < 0.6:
                await self.call(by, "remove", name)
                self.removed(name)
                await asyncio.sleep(self.chance.choice([0, 3]))
                if self.chance.random() < 0.5:
                    await self.call(by, "insert", self.address(name))
                    self.model.insert(name)

        await self.outage(name, meanwhile)

    async def miss_changes(self, name, by):
        """Another member goes and is inserted again, and the node learns both at once."""
        other = self.chance.choice([other for other in self.others(name) if other != by])

        async def meanwhile():
            await asyncio.sleep(self.chance.choice([0, 9]))
            if self.chance.random() < 0.5:
                await self.leave(other, by)
            else:
                await self.call(by, "remove", other)
                self.removed(other)
            await self.heard(by)
            await self.call(by, "insert", self.address(other), weight=3)
            self.model.insert(other, 3)
            await asyncio.sleep(self.chance.choice([0, 9]))

        await self.outage(name, meanwhile)

    async def cut_off_for_long(self, name, by):
        async def meanwhile():
            self.removed(name, is_automatic=True)
            await eventually(self.law.has_heard, *self.others(name), timeout=2 * REMOVE_AFTER)
            await asyncio.sleep(self.chance.choice([0, 8]))
            self.model.join(name)

        await self.outage(name, meanwhile)

    async def return_or_expire(self):
        """Bring a member that is down back in time, or wait until a majority has removed it."""
        (name,) = self.model.down
        by = self.chance.choice(self.others(name))
        await self.heard()
        if len(self.others(name)) < 2 or self.chance.random() < 0.5:
            await self.join(name, by)
        else:
            self.note(f"{name} is removed automatically")
            self.removed(name, is_automatic=True)
            self.model.kept.pop((HOME, name))
            await eventually(self.law.has_heard, timeout=2 * REMOVE_AFTER)

    async def race(self, name, by):
        """The node leaves and joins while members insert and remove it."""

        async def call_in_turn(caller, verbs):
            arguments = {"leave": (), "join": (HOME, [self.sim.address(by)])}
            for verb in verbs:
                await asyncio.sleep(self.chance.randrange(10) * self.setup.latency)
                with suppress(AlreadyInRing):
                    await self.call(caller, verb, *arguments.get(verb, [self.address(name)]))

        await self.check()
        verbs = {caller: self.chance.choices(["insert", "remove"], k=2) for caller in await self.callers(name, by)}
        verbs[name] = self.chance.choices(["leave", "join"], k=self.chance.randrange(3))
        await asyncio.gather(*map(call_in_turn, verbs, verbs.values(), strict=False))
        await asyncio.sleep(8)
        weights = {*self.model.remembered(name), *self.model.lists[HOME].pop(name, ())}
        self.model.known[HOME, name] = weights
        if verbs[name][-1:] == ["leave"]:
            self.model.places[name] = OUTSIDE
        elif any("remove" in called for called in verbs.values()):
            self.model.places[name] = REMOVED
        else:
            self.model.join(name)
        if name in self.sim[by].ring:
            self.model.insert(name)
            self.model.update(name, *weights)
        await self.check()
