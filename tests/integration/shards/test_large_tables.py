"""A scan of a million rows leaves the members time for their other work. Run with ``-s`` to see the times."""

import asyncio
import time

import pytest

from tests.integration.shards.large_app import Bystander, IndexedNumbers, Numbers

# In memory, a rewrite of a million rows causes garbage collections so long that a busy machine's members miss probes.
CASES = {
    "memory-read": ("memory", Numbers, 1_000_000, False),
    "memory-rewrite": ("memory", Numbers, 200_000, True),
    "memory-index": ("memory", IndexedNumbers, 200_000, True),
    "sqlite-rewrite": ("sqlite", Numbers, 1_000_000, True),
    "sqlite-index": ("sqlite", IndexedNumbers, 1_000_000, False),
}


@pytest.mark.long
@pytest.mark.weekly
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("kind", "cls", "rows", "rewrites"), CASES.values(), ids=CASES)
async def test_scans_of_a_large_table_fail_no_call_lock_or_probe(make_servers, kind, cls, rows, rewrites):
    servers = await make_servers(cls.__module__, kind)
    await servers.start("abc")
    async with servers.connect("abc") as client:
        bystanders = [client.ref(Bystander, "bystander", on=member) for member in await client.members()]
        assert len(bystanders) == 3
        began = time.monotonic()
        await bystanders[0].call(Bystander.fill, 0, rows)
        print(f"\nfill: {time.monotonic() - began:.1f} s")
        for bystander in bystanders:
            await bystander.call(Bystander.begin, cls is IndexedNumbers)
        numbers = client.shards(cls, "numbers")
        if cls is IndexedNumbers:  # each member has only one run
            numbers = numbers.with_(timeout=900)

        async def scan(handler):
            began, stalls, events = time.monotonic(), [], []
            async with asyncio.TaskGroup() as tasks:
                scanning = tasks.create_task(numbers.call_all(handler))
                while not scanning.done():
                    await asyncio.wait([scanning], timeout=0.05)
                    for stall, seen in await asyncio.gather(*(one.call(Bystander.look) for one in bystanders)):
                        stalls.append(stall)
                        events += seen
            runs = len(scanning.result())
            print(
                f"{handler.__name__}: {time.monotonic() - began:.1f} s, {runs} runs, stall {max(stalls):.2f} s", events
            )
            assert not [event for event in events if event.startswith("MemberDown")]
            return scanning.result()

        assert sum(await scan(cls.total)) == rows
        assert sum(await scan(cls.total)) == rows
        if rewrites:
            await scan(cls.increase)
            assert sum(await scan(cls.total)) == 2 * rows
