"""With default settings, a recording of the traffic between real processes shows no payload."""

import asyncio
import os
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from clusterkit import Node
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE
from tests.integration.support.attackers import start_inbox

pytestmark = [pytest.mark.slow, pytest.mark.essential]

CARD = "4111 1111 1111 1111"
PROGRAM = """
import asyncio, sys
from functools import partial
from clusterkit import GenServer, Node, call, connect, sync

class Inbox(GenServer):
    @call
    async def echo(self, value): ...

async def pay(node, card):
    print(await node.ref(Inbox, "inbox", on="a").call(Inbox.echo, card), flush=True)

async def main(way, seed, card):
    if way == "client":
        async with connect(seed) as client:
            return await pay(client, card)
    async with Node("b@127.0.0.1:0") as node:
        await node.ring.join("test", [seed])
        await (pay(node, card) if way == "member" else node.start_processes(partial(pay, card=card), 1))

if __name__ == "__main__":
    way, seed, card = sys.argv[1:]
    if way == "blocking":
        with sync.connect(seed) as client:
            print(client.ref(Inbox, "inbox", on="a").call(Inbox.echo, card))
    else:
        asyncio.run(main(way, seed, card))
"""


class RecordedNetwork(TcpNetwork):
    """Sends every connection of a node through a relay that records it, whichever side has dialled."""

    def __init__(self, stack, public_port):
        super().__init__()
        self.recordings = []
        self._stack, self._public_port = stack, public_port

    async def connect(self, host, port):
        return await super().connect("127.0.0.1", await self._relay(0, host, port))

    async def listen(self, host, port, accepted):
        listener = await super().listen(host, port, accepted)
        await self._relay(self._public_port, host, listener.port)
        return listener

    async def _relay(self, own_port, host, port):
        async def serve(reader, writer):
            try:
                from_target, to_target = await asyncio.open_connection(host, port)
            except OSError:
                writer.close()
            else:
                await asyncio.gather(self._carry(reader, to_target), self._carry(from_target, writer))

        server = await asyncio.start_server(serve, "127.0.0.1", own_port)
        self._stack.callback(server.close)
        return server.sockets[0].getsockname()[1]

    async def _carry(self, reader, writer):
        self.recordings.append(recording := bytearray())
        try:
            while data := await reader.read(65536):
                recording += data
                writer.write(data)
        except ConnectionError:
            pass
        finally:
            writer.close()


@pytest.mark.parametrize("variables", [{}, {"CLUSTERKIT_ENCRYPTION": "off"}], ids=["default", "off"])
@pytest.mark.parametrize("way", ["member", "client", "blocking", "child", "command"])
async def test_a_card_number_is_readable_only_if_encryption_is_turned_off(way, variables, tmp_path):
    (program := tmp_path / "pay.py").write_text(PROGRAM)
    async with AsyncExitStack() as stack:
        port = stack.enter_context(hold_port()).getsockname()[1]
        network = RecordedNetwork(stack, port)
        a = Node(f"a@127.0.0.1:{port}", listen="127.0.0.1:0", cookie=COOKIE, network=network, environ=variables)
        await stack.enter_async_context(a)
        await a.ring.join("test")
        await start_inbox(a)

        words = [program, way, f"127.0.0.1:{port}", CARD]
        if way == "command":
            words = ["-m", "clusterkit", "-p", str(port), "call", "a", "inbox", "echo", f'"{CARD}"']
        environment = os.environ | {"CLUSTERKIT_COOKIE": COOKIE}
        printed = await asyncio.to_thread(
            subprocess.check_output, [sys.executable, *words], env=environment, text=True, timeout=60
        )

    assert CARD in printed
    readable = sum(recording.count(CARD.encode()) for recording in network.recordings)
    assert readable >= 2 if variables else readable == 0
