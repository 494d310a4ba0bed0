"""What a generated program runs on each node: tables that it keeps from events, and the services."""

import asyncio

import clusterkit as ck

ENDS = (ck.MemberLeft, ck.MemberRemoved)
EVENTS = (ck.MemberJoined, ck.MemberUp, ck.MemberSuspect, ck.MemberDown, ck.MemberUpdated, *ENDS)


class Table:
    """The other members, as a program knows them from events alone."""

    def __init__(self, node):
        self.name = node.id.name
        self.members = {member.name: member for member in node.ring.members if member.name != self.name}
        self.connected = {member.node for member in self.members.values() if member.available}
        self.ended = set()  # the incarnations of which it has heard that they are gone for good
        self.mistakes = []

    def take(self, event):
        if not isinstance(event, EVENTS) or (member := event.member).name == self.name:
            return
        if member.name not in self.members and not isinstance(event, ck.MemberJoined):
            self.mistakes.append(f"{event} is about an unknown member")
        if isinstance(event, ck.MemberUp):
            if any(node.name == member.name for node in self.connected - {member.node}):
                self.mistakes.append(f"{event} came before the end of the former incarnation")
            self.connected.add(member.node)
        elif isinstance(event, (ck.MemberDown, *ENDS)):
            self.connected.discard(member.node)
        if isinstance(event, ENDS) or member.why == "restarted":
            self.ended.add(member.node)
        self.members[member.name] = member
        if isinstance(event, ENDS):
            del self.members[member.name]


class Watcher(ck.GenServer):
    """Follows the members in all three ways, and answers calls."""

    async def init(self):
        ring = self.node.ring
        self.by_callback, self.by_stream = Table(self.node), Table(self.node)
        self.online = {member.name for member in ring.members if member.available}
        self.notes = []
        self.monitor_nodes()
        for kind in EVENTS:
            ring.on(kind, self.by_callback.take)
        self.reader = asyncio.create_task(self.read(ring.events()))

    async def terminate(self, reason):
        self.reader.cancel()

    async def read(self, events):
        async for event in events:
            self.by_stream.take(event)

    async def handle_info(self, info):
        if isinstance(info, ck.MemberUp):
            self.online.add(info.member.name)
        elif isinstance(info, ck.MemberDown):
            self.online.discard(info.member.name)

    @ck.cast
    async def note(self, text: str) -> None:
        self.notes.append(text)

    @ck.call
    async def take_notes(self) -> list[str]:
        notes, self.notes = self.notes, []
        return notes


class Visits(ck.GenServer):
    count: int

    @ck.call
    async def add(self) -> int:
        self.count += 1
        return self.count


@ck.job
async def negate(number: int) -> int:
    return -number


class Services(ck.GenServer):
    """Opens each service once, and keeps it through all leaves and removals. ``rounds`` has an item for each use."""

    def __init__(self, rounds):
        self.rounds = rounds
        self.heard = []

    async def init(self):
        node = self.node
        self.cache = ck.CacheGroup(node, "rounds", self.load, max_bytes=1 << 20)
        self.visits, self.store, self.topic = node.actors(Visits), node.store("rounds"), node.topic("rounds")
        await node.services.register("watcher", "watching")
        node.jobs.work(negate, queues=[node.id.name])
        self.reader = asyncio.create_task(self.read())

    async def terminate(self, reason):
        self.reader.cancel()

    async def load(self, key: str) -> int:
        return len(self.rounds)

    async def read(self):
        async with self.topic.subscribe() as messages:
            async for message in messages:
                if not isinstance(message, ck.Lagged):
                    self.heard.append(message.value)

    async def use(self, other):
        """Use each service once, together with another member. Return the number that was published."""
        self.rounds.append(self.node.id.name)
        number = len(self.rounds)
        async with self.node.lock("rounds", timeout=30):
            assert await self.store.get("last", default=0) == number - 1, "store"
            await self.store.put("last", number)
        assert [await self.visits[key].add() for key in "xy"] == [number, number], "actors by key"
        await self.cache.invalidate("count")
        assert await other.cache.get("count") == number, "cache"
        job = await self.node.jobs.submit(negate, [number], queue=other.node.id.name, id=f"round {number}")
        assert await job.result() == -number, "jobs"
        await self.topic.publish(number)
        return number
