"""A member stays down in a ring with the previous release, whose leaders never replace it by themselves."""

import asyncio

import pytest

from tests.integration.support.store_members import TIMEOUT, member_processes, unpack_previous

pytestmark = pytest.mark.slow
KEYS = {f"key {number}": number for number in range(40)}


async def led(members):
    """Return the leader, the term and the replica sets of each partition."""
    replies = {name: await members.ask(name, "led") for name in members.running}
    return {part: (name, term, sets) for name, parts in replies.items() for part, term, sets in parts}


async def settled(members, parts, condition):
    """Wait until each of ``parts`` has one replica set that meets a condition, and its first running voter leads."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            found = await led(members)
            if found.keys() == parts and all(
                len(sets) == 1
                and condition(part, sets[0])
                and (sets[0][0] == name or sets[0][0] not in members.running)
                for part, (name, _, sets) in found.items()
            ):
                return found
            await asyncio.sleep(0.2)


@pytest.mark.parametrize("disk", [False, True], ids=["memory", "disk"])
async def test_replicas_are_made_again_and_leaders_of_both_releases_keep_them(disk, tmp_path):
    previous = unpack_previous(tmp_path / "previous")
    async with member_processes(tmp_path, disk=disk) as members:
        for name, release in [("a", previous), ("b", None), ("c", None), ("d", previous), ("e", None)]:
            await members.start(name, release=release)
        await members.ask("a", "put", "carts", KEYS)
        await members.replicated()
        before = await settled(members, (await led(members)).keys(), lambda *_: True)
        assert any(name in "ad" and "e" in sets[0] for name, _, sets in before.values())

        # The two members disagree about when the time is over. A partition needs a running voter of this release.
        await members.ask("b", "shorten_downtime", 1.0)
        await members.ask("c", "shorten_downtime", 4.0)
        await members.stop("e", how="kill")
        repaired = await settled(members, before.keys(), lambda _, voters: "e" not in voters or {*voters} == {*"ade"})
        await asyncio.sleep(8)  # longer than a leader waits for a calm ring
        assert await led(members) == repaired

        await members.start("e")
        await settled(members, before.keys(), lambda part, voters: [voters] == before[part][2])
        assert await members.until(bool, "d", "items", "carts") == KEYS
        assert members.events() == []


async def test_a_member_of_the_previous_release_is_replaced_and_a_second_crash_loses_no_key(tmp_path):
    previous = unpack_previous(tmp_path / "previous")
    async with member_processes(tmp_path, disk=True) as members:
        for name, release in [("a", previous), ("b", None), ("c", None), ("d", None), ("e", previous)]:
            await members.start(name, release=release)
        await members.ask("a", "put", "carts", KEYS)
        await members.replicated()
        before = await settled(members, (await led(members)).keys(), lambda *_: True)

        for name in "bcd":
            await members.ask(name, "shorten_downtime", 1.0)
        await members.stop("e", how="kill")
        await settled(members, before.keys(), lambda _, voters: "e" not in voters)
        await members.stop("d", how="kill")
        later = {key: -number for key, number in KEYS.items()}
        assert await members.until(bool, "a", "items", "carts") == KEYS
        await members.ask("a", "put", "carts", later)

        await members.start("d")
        await members.start("e", release=previous)
        await settled(members, before.keys(), lambda part, voters: [voters] == before[part][2])
        assert await members.until(bool, "e", "items", "carts") == later
        assert members.events() == []
