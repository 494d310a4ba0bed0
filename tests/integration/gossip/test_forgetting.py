"""Forgetting former members in a ring that also has a member of an earlier release."""

from unittest.mock import patch

import pytest

from clusterkit import Config
from clusterkit.gossip.protocol import upkeep
from clusterkit.gossip.protocol.membership import Membership
from clusterkit.testing import Processes
from tests.integration.support.store_members import release_environment, unpack_release
from tests.support.nodes import eventually

MEMBER = "tests.integration.gossip.plain_member:serve"


@pytest.mark.slow
async def test_an_earlier_release_delays_forgetting_and_can_join_afterwards(start_node, tmp_path, monkeypatch):
    monkeypatch.setattr(upkeep, "_KEPT_NAMES", 1)
    monkeypatch.setattr(upkeep, "_EVERY", 0.05)
    monkeypatch.setitem(Membership.__init__.__kwdefaults__, "removal_ttl", 0)
    first = await start_node("a", config=Config())
    settings = {"address": "old@127.0.0.1:0", "seeds": [first.id.address], "state_dir": str(tmp_path / "old")}

    async def come_and_go(*names):
        for name in names:
            await (await start_node(name, seeds=(first,), config=Config())).ring.leave()
        await eventually(lambda: not any(map(first.ring.has, names)))

    environment = release_environment(unpack_release("4383212", tmp_path / "earlier"))
    async with Processes(environment=environment, fork=False) as earlier:
        gone = await start_node("gone", seeds=(first,), config=Config())
        old = await earlier.start("old", MEMBER, settings)
        assert (await old.reported("members", timeout=60))["members"] == ["a", "gone", "old"]
        await come_and_go("w1", "w2")
        await first.ring.converged(60)
        with patch.object(upkeep.Forgetting, "run", autospec=True, side_effect=upkeep.Forgetting.run) as run:
            await eventually(lambda: run.call_count >= 10)
        assert first.ring.last_removed("w1")

        old.terminate()  # its state directory still lists "gone"
        await old.ended(timeout=60)
        await first.ring.remove("old")
        await gone.ring.leave()
        await come_and_go("w3")
        await eventually(lambda: not any(map(first.ring.last_removed, ["w1", "w2", "old", "gone"])))

        old = await earlier.start("old", MEMBER, settings)
        assert (await old.reported("members", timeout=60))["members"] == ["a", "old"]
        await first.ring.converged(60)
        assert [member.name for member in first.ring.members] == ["a", "old"]
