"""Members and gateways of an earlier release get the messages, without their headers."""

import pytest

from clusterkit import Config, connect, hooks
from clusterkit.testing.processes import Processes
from tests.integration.support.store_members import release_environment, unpack_release
from tests.integration.traces.apps import Notes
from tests.support.nodes import COOKIE, eventually

RELAY = "tests.integration.traces.apps:relay"


@pytest.mark.slow
async def test_an_earlier_member_handles_messages_with_headers(start_node, tmp_path):
    received = []
    hooks.on_send(lambda work: work.headers.update(tenant="ada"))
    hooks.around(lambda work: received.append(work.headers))
    new = await start_node("new", config=Config())
    await new.start(Notes(), name="notes")
    environment = release_environment(unpack_release("4383212", tmp_path / "earlier"))
    async with Processes(environment=environment, fork=False) as earlier, Processes(fork=False) as current:
        argument = {"address": "peer@127.0.0.1:0", "seeds": [new.id.address]}
        first = await current.start("peer", RELAY, argument)
        await first.reported("address")
        named = new.ref(Notes, "notes", on="peer").with_(timeout=30).proxy
        await named.read()
        first.kill()
        await eventually(lambda: not new.kernel.links.get("peer").open)
        await named.note("queued for a member that is rolled back")
        address = (await (await earlier.start("peer", RELAY, argument)).reported("address"))["address"]
        await eventually(lambda: new.kernel.links.get("peer").open and not new.kernel.links.get("peer").down)

        await named.note("large", bytes(3 * Config().message_limit))
        assert await named.read() == ["queued for a member that is rolled back", "large"]
        assert await named.ask("new") == []
        keyed = new.actors(Notes, hold=False)["ada"]
        await keyed.note("by key")
        assert await keyed.read() == ["by key"]
        async with connect(address, cookie=COOKIE) as client:
            await client.actors(Notes)["ada"].note("from a client")
            assert await client.actors(Notes)["ada"].read() == ["by key", "from a client"]
            assert await client.ref(Notes, "notes", on="new").proxy.read() == []
        assert received == [{}, {}]
