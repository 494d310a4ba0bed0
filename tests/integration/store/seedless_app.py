"""The members without seeds that test_first_start.py runs in child processes."""

from clusterkit import Config, Node
from clusterkit.core.gossip import evidence
from clusterkit.testing.child import report


async def report_wait(node):
    """Report whether the node waits for callers once it has joined."""
    join = node.ring.join

    async def join_and_report(*arguments):
        await join(*arguments)
        report(awaits_callers=node.ring.awaits_callers)

    node.ring.join = join_and_report


async def read(argument):
    """Read a key right after the join."""
    if argument["is_restart"]:
        evidence.REVIEW_AFTER = 60.0  # on a busy machine, the dial can take longer than the usual wait
    async with Node(argument["address"], config=Config(call_timeout=60)) as node:
        await node.ring.join("shop")
        report(pears=await node.store("stock").get("pears", default="missing"))
        await node.run_until_signal()
