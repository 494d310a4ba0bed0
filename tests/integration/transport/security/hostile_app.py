"""The processes of a siege: the node that is attacked, an honest member that goes on calling it, a late comer.

Each writes all that it logs, from debug upwards, to a file of its own. See
`tests.integration.transport.security.hostile`.
"""

import asyncio
import hmac
import logging
import os
from dataclasses import replace
from typing import Any

from clusterkit import Config, GenServer, LinkUp, Mailbox, Node, call, cast
from clusterkit.core.wire import handshake
from clusterkit.errors import ClusterError
from clusterkit.node import node as node_module
from clusterkit.runtime import Tasks, now
from clusterkit.testing.child import report
from tests.integration.support.cpu_waits import cpu_wait_time, fair_time

PAUSE = 0.004  # seconds between two calls of the honest member
RING = "siege"
UNWATCHED: dict[str, Any] = {"watchdog": None}  # it warns of a busy machine, and the logs must be silent
leak = logging.getLogger("clusterkit.transport")


class Witness(GenServer):
    """Records what got through to the node under attack."""

    mailbox = Mailbox(100_000)

    async def init(self) -> None:
        self.notes = 0
        self.ups: list[str] = []
        self.node.on(LinkUp, lambda event: self.ups.append(event.peer.name))

    @cast
    async def note(self, number: int) -> None:
        self.notes += 1

    @call
    async def echo(self, number: int) -> int:
        return number

    @call
    async def facts(self) -> dict[str, Any]:
        """Return all state that an attack could have changed."""
        kernel = self.node.kernel
        return {
            "boot": self.node.id.incarnation,
            "notes": self.notes,
            "ups": sorted(set(self.ups)),
            "members": [member.name for member in self.node.ring.nodes],
            "counters": self.node.stats(),
            "unproven": len(kernel.links.acceptor.unproven),
            "tasks": len(asyncio.all_tasks()),
        }

    @call
    async def take_cookies(self, cookies: list[str]) -> None:
        """Switch to other cookies."""
        self.node.set_cookies(cookies)

    @call
    async def take_deadlines(self, deadlines: dict[str, Any]) -> None:
        """Give the next handshakes other deadlines."""
        links = self.node.kernel.links
        links.config = replace(links.config, **deadlines)

    @call
    async def fail(self, text: str) -> None:
        """Raise."""
        raise ValueError(text)


class Dialler(GenServer):
    """Dials on request for the node under attack. It is separate from the witness, so as not to block it."""

    @call
    async def dial(self, port: int, expected: str | None) -> str:
        """Dial an address; return the authenticated peer, or the error."""
        try:
            stream, proven = await self.node.kernel.links.dial("127.0.0.1", port, expected)
        except (ClusterError, OSError) as error:
            return type(error).__name__
        stream.abort()
        return f"proven {proven.peer.name}"


class Honest(GenServer):
    """Calls the witness all the time, and knows how long the two nodes took: a busy machine is not their fault."""

    def __init__(self, victim: str, pid: int) -> None:
        self.victim = victim
        self.processes = pid, os.getpid()
        self.took: list[float] = []
        self.failed: list[str] = []
        self.tasks = Tasks("honest")

    async def init(self) -> None:
        self.tasks.spawn(self._call_for_ever(), "calls")

    async def terminate(self, reason: object) -> None:
        await self.tasks.aclose()

    async def _call_for_ever(self) -> None:
        witness, number = self.node.ref(Witness, "witness", on=self.victim).with_(timeout=60.0), 0
        while True:
            number, began, waited = number + 1, now(), cpu_wait_time(*self.processes)
            try:
                if await witness.call(Witness.echo, number) != number:
                    self.failed.append("a wrong answer")
            except Exception as error:
                self.failed.append(repr(error))
            self.took.append(now() - began - max(0.0, cpu_wait_time(*self.processes) - waited))
            await asyncio.sleep(PAUSE)

    @call
    async def take_cookies(self, cookies: list[str]) -> None:
        """Switch to other cookies."""
        self.node.set_cookies(cookies)

    @call
    async def since(self) -> dict[str, Any]:
        """How the calls since the last question went."""
        took, self.took = self.took, []
        failed, self.failed = self.failed, []
        return {"took": took, "failed": failed}


def log_to(path: str) -> None:
    """Write everything that is logged to a file."""
    logging.basicConfig(filename=path, level=logging.DEBUG, format="%(levelname)s %(name)s %(message)s")


async def stand(argument: dict[str, Any]) -> None:
    """Run the node that is attacked."""
    log_to(argument["log"])
    asyncio.get_running_loop().set_debug(argument["debug"])
    if argument["leak"] is not None:
        LEAKS[argument["leak"]]()
    async with node_of("victim", argument, **argument["config"]) as node:
        await node.start(Witness(), name="witness")
        await node.start(Dialler(), name="dialler")
        await node.ring.join(RING)
        report(port=listening(node))
        await node.run_until_signal()


async def go_on(argument: dict[str, Any]) -> None:
    """Run the honest member."""
    log_to(argument["log"])
    async with node_of("honest", argument) as node:
        await node.start(Honest("victim", argument["victim"]), name="honest")
        report(port=listening(node))
        await node.ring.join(RING, argument["seeds"])
        report(joined=True)
        await node.run_until_signal()


def node_of(name: str, argument: dict[str, Any], **settings: Any) -> Node:
    """A node on a free port; with a ``port`` others are to dial that instead."""
    return Node(f"{name}@127.0.0.1:{argument['port']}", listen="127.0.0.1:0", config=Config(**UNWATCHED | settings))


def listening(node: Node) -> int:
    """The port that a node is bound to, whatever it tells others."""
    listener = node.kernel.links.acceptor.listener
    assert listener is not None
    return listener.port


async def come_late(argument: dict[str, Any]) -> None:
    """Join in the middle of it, report how long that and a first call took, and leave."""
    log_to(argument["log"])
    async with Node("late@127.0.0.1:0", config=Config(**UNWATCHED)) as node:
        processes = argument["victim"], os.getpid()
        began = fair_time(*processes)
        await node.ring.join(RING, argument["seeds"])
        assert await node.ref(Witness, "witness", on="victim").call(Witness.echo, 1) == 1
        report(took=fair_time(*processes) - began)


# -- leaks, planted so that the search for them is known to find them ---------------------


def _leak_keys() -> None:
    """Log the keys of each handshake, as bytes."""
    expand = handshake.expand  # type: ignore[attr-defined]

    def loud(key: bytes, label: bytes, transcript: bytes) -> tuple[bytes, bytes]:
        keys = expand(key, label, transcript)
        leak.debug("keys of %r: %r", label, keys)
        return keys

    handshake.expand = loud  # type: ignore[attr-defined]


def _leak_cookie() -> None:
    """Log what a node was started with."""
    prepare = node_module.prepare_cookies  # type: ignore[attr-defined]

    def loud(cookies: Any) -> tuple[bytes, ...]:
        leak.debug("starting with %s", {"cookies": cookies})
        return prepare(cookies)

    node_module.prepare_cookies = loud  # type: ignore[attr-defined]


def _leak_expected_macs() -> None:
    """Add the expected MAC to the log line that reports a wrong MAC."""
    compare = hmac.compare_digest

    def loud(expected: Any, found: Any) -> bool:
        if not compare(expected, found):
            leak.debug("wrong checksum: %s, expected %s", found[:4].hex(), expected.hex()[:16])
        return compare(expected, found)

    hmac.compare_digest = loud


LEAKS = {"keys": _leak_keys, "cookie": _leak_cookie, "expected macs": _leak_expected_macs}
