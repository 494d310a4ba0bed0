"""Starts the members of these tests in child processes. The previous release runs this file too."""

import os
from importlib import import_module

import clusterkit
from clusterkit.testing.child import report


async def run(argument):
    """Run the ``serve`` of a program, which takes its storage from the environment."""
    os.environ.update(argument["variables"])
    report(source=clusterkit.__file__)
    await import_module(argument["module"]).serve(*argument["words"])


async def serve(address, *seeds):
    """Run a member of the ledger's ring that knows nothing of shards."""
    async with clusterkit.Node(address) as node:
        await node.ring.join("ledger", seeds)
        print(node.id.name, "has joined", flush=True)
        await node.run_until_signal()
