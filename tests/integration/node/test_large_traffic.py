"""Large values travel in both directions between a member of the previous release and one of this release."""

import pytest

from clusterkit import Node
from clusterkit.base.previous_release import OLDEST
from clusterkit.testing.processes import Processes
from tests.integration.node.large_traffic import Mirror, config
from tests.integration.support.store_members import release_environment, unpack_previous
from tests.support.nodes import COOKIE


@pytest.mark.slow
@pytest.mark.parametrize("encryption", ["required", "off"])
async def test_large_values_travel_between_both_releases(encryption, tmp_path):
    environment = release_environment(unpack_previous(tmp_path / "previous"))
    async with (
        Processes(environment=environment, fork=False) as previous,
        Node("new@127.0.0.1:0", cookie=COOKIE, config=config(encryption)) as new,
    ):
        old = await previous.start("old", "tests.integration.node.large_traffic:member", encryption)
        await new.start(Mirror(), name="mirror")
        await new.ring.join("test", [(await old.reported("address"))["address"]])
        await new.ring.converged()

        version, late_replies = await new.ref(Mirror, "mirror", on="old").call(Mirror.try_peer, "new")
        assert (version.startswith(OLDEST), late_replies) == (True, 0)
        version, late_replies = await new.ref(Mirror, "mirror").call(Mirror.try_peer, "old")
        assert (version.startswith(OLDEST), late_replies) == (False, 0)
