"""A client's ring lookups in a ring that has a member of the previous release."""

import pytest

from clusterkit import NoSuchMethod, connect
from tests.integration.support.store_members import member_processes, unpack_previous
from tests.support.nodes import COOKIE


@pytest.mark.slow
async def test_a_new_member_names_old_owners_and_an_old_member_asks_for_an_upgrade(tmp_path):
    async with member_processes(tmp_path) as members:
        await members.start("old", release=unpack_previous(tmp_path / "previous"))
        await members.start("new")

        async with connect(members.address("new"), cookie=COOKIE) as client:
            assert {owner.name for owner in await client.ring.range("ada")} == {"old", "new"}
            assert {(await client.ring.find(f"key{number}")).name for number in range(40)} == {"old", "new"}

        async with connect(members.address("old"), cookie=COOKIE) as client:
            for lookup in (client.ring.find, client.ring.range):
                with pytest.raises(NoSuchMethod, match="upgrade"):
                    await lookup("ada")
            await client.store("stock").put("pears", 7)  # the connection still works
