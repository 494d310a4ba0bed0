"""The process that test_kill.py kills repeatedly under load.

It reports each message that enters a mailbox, and each handler that runs, with a system call. That happens before the
acknowledgement or the reply is sent, so the report survives kill -9.
"""

import asyncio
from typing import Any

from clusterkit import GenServer, Node, call, cast
from clusterkit.core.kernel.mailbox import Inbox, Mailbox
from clusterkit.core.kernel.request import Request
from clusterkit.core.values.payload import decode
from clusterkit.testing.child import report
from tests.integration.transport.cast_app import Behind, report_port

BREATH = 0.001  # seconds that a handler now and then waits: it has run then, and others are in the mailbox


class Ledger(GenServer):
    """Reports each handler that runs."""

    mailbox = Mailbox(1_000_000)

    @call
    async def run(self, number: int) -> int:
        report(ran=number)
        await breathe(number)
        return number

    @cast
    async def take(self, sender: str, number: int) -> None:
        report(took=[sender, number])
        await breathe(number)


async def breathe(number: int) -> None:
    if number % 16 == 0:
        await asyncio.sleep(BREATH)


class WitnessedMailbox(Inbox):
    """Reports each message that it receives."""

    def put(self, request: Request) -> bool:
        taken = super().put(request)
        if taken and request.packed:
            report(**{f"{request.handler} came": decode(request.args)})
        return taken


async def serve(argument: dict[str, Any]) -> None:
    """Run a node with its ledgers until it is killed."""
    async with Node(argument["address"], listen=argument["listen"], network=Behind(report_port)) as node:
        for name in argument["ledgers"]:
            await node.start(Ledger(), name=name)
            mailbox = node._kernel.find(name) if node._kernel is not None else None
            assert mailbox is not None
            mailbox.__class__ = WitnessedMailbox
        # The acceptance may queue behind thousands of casts, which take some fifty connections to get through resets.
        await node.ring.join("kill", argument["seeds"], timeout=argument["timeout"])
        report(node=str(node.id), incarnation=node.id.incarnation)
        await node.run_until_signal()
