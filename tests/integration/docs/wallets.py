"""The `Wallet` of the guide to actors by key, taken from its page, and a member that runs it."""

from clusterkit import Config, Node
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE
from tests.support.pages import ROOT, blocks_of

[BLOCK] = [block for block in blocks_of(ROOT / "docs/guides/actors-by-key.md") if "class Wallet" in block.text]
exec(BLOCK.compiled(BLOCK.text), names := {"__name__": __name__})
Wallet, credit = names["Wallet"], names["credit"]


def node_on(database, name):
    return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, database=database, config=Config(call_timeout=60, lock_lease=5))


def serve(node, cls=Wallet):
    node.actors(cls)
    node.jobs.work(credit)


async def member(settings):
    async with node_on(settings["database"], settings["name"]) as node:
        await node.ring.join("bank", [settings["seed"]])
        serve(node)
        report(ready=True)
        await node.run_until_signal()
