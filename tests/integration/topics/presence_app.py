"""A member that subscribes to "room" until it is stopped. It runs on this release and, without ``meta``, on 0.4."""

import clusterkit
from clusterkit import Config, Node
from clusterkit.testing.child import report


async def subscribe(options):
    async with Node("chat", config=Config(call_timeout=60, down_after=60, watchdog=None)) as node:
        room = node.topic("room")
        async with room.subscribe(**options) as messages:
            report(source=clusterkit.__file__)
            async for value in messages.values():
                report(value=value, names=sorted(subscriber.name for subscriber in room.subscribers()))
                if value == "stop":
                    return
