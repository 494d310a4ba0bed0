"""A member that reports its quorum and its verdicts at each event, and works with any release."""

import asyncio
import time

from clusterkit import Config, LockLost, MemberDown, Node
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE


async def serve(settings):
    config = Config(voters=settings["voters"])
    async with Node(settings["address"], cookie=COOKIE, config=config, state_dir=settings["state_dir"]) as node:
        ring = node.ring

        def report_view(event=None):
            states = {member.name: str(member.state) for member in ring.members}
            verdict = event.member.name if isinstance(event, MemberDown) else None
            report(at=time.monotonic(), quorum=ring.quorum(), ready=node.ready, states=states, verdict=verdict)

        async def follow():
            async for event in ring.events():
                report_view(event)

        async def hold_a_lock():
            try:
                async with node.lock(node.id.name):
                    report(holds=True)
                    await asyncio.Event().wait()
            except LockLost:
                report(has_lost=True)

        await ring.join("test", settings["seeds"], timeout=60)
        report_view()
        report(is_new=hasattr(ring, "_unheard"))
        tasks = [asyncio.create_task(follow()), asyncio.create_task(hold_a_lock())]
        await node.run_until_signal()
        for task in tasks:
            task.cancel()
