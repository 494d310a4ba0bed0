"""The programs of test_failover.py. They also run on the previous release."""

import asyncio
import signal
from pathlib import Path

import clusterkit.sync
from clusterkit import Conflict, Node, connect
from clusterkit.portal import Portal, PortalClient
from clusterkit.testing.child import report
from tests.support.any_release import internal

KEYS = 4  # of each kind, for each way in


async def member(settings):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, (stop := asyncio.Event()).set)
    async with Node(f"{settings['name']}@{settings['host']}:7022", **settings["storage"]) as node:
        await node.ring.join("shop", seeds=settings["seeds"])
        # The previous release runs this too, and has no tls=False.
        async with Portal(
            node.store("s"), f"{settings['host']}:7777", network=internal("core.transport.tcp").TcpNetwork()
        ):
            report(source=clusterkit.__file__)
            await stop.wait()


async def fill(put, delete, key):
    """A late copy of the delete would remove the value."""
    await delete(key)
    await put(key, "kept")


async def empty(put, delete, key):
    """A late copy of the claim would bring the key back."""
    try:
        await put(key, "late", version="")
    except Conflict:
        await delete(key)


async def writer(settings):
    """Connect to the first host in every way, wait for a file, and then write."""
    hosts, prefix = settings["hosts"], settings["prefix"]
    async with (
        connect(f"{hosts[0]}:7022") as client,
        PortalClient(*(f"{host}:7777" for host in hosts), timeout=90) as portal,
    ):
        blocking = clusterkit.sync.connect(f"{hosts[0]}:7022")
        store, other = client.store("s").with_(retry=20), blocking.store("s").with_(retry=20)
        ways = {
            "async": (store.put, store.delete),
            "fenced": (fenced(store.put), fenced(store.delete)),
            "blocking": (in_thread(other.put), in_thread(other.delete)),
            "portal": (portal.set, portal.delete),
        }
        keys = {f"{prefix}/{way}/{number}": ways[way] for way in ways for number in range(KEYS)}
        await asyncio.gather(*(put(f"{key}/emptied", "old") for key, (put, _) in keys.items()))
        await store.get_many([f"{key}/filled" for key in keys])
        await replicated(store)
        report(ready=True)
        while not Path(settings["signal"]).exists():
            await asyncio.sleep(0.01)
        await asyncio.gather(
            *(fill(*way, f"{key}/filled") for key, way in keys.items()),
            *(empty(*way, f"{key}/emptied") for key, way in keys.items()),
            store.increment("rounds"),
        )
        report(expected={f"{key}/filled": "kept" for key in keys})
        await asyncio.Future()  # its connections stay, with what they still have to send


def fenced(write):
    return lambda *args, **kwargs: write(*args, **kwargs, fence=("lock", 1))


def in_thread(write):
    return lambda *args, **kwargs: asyncio.to_thread(write, *args, **kwargs)


async def replicated(store):
    while not (await store.status()).can_stop:
        await asyncio.sleep(0.2)


async def reader(settings):
    """Wait until all members work, and report the keys and what an export has."""
    for host in settings["hosts"]:
        async with PortalClient(f"{host}:7777", timeout=90) as portal:
            await portal.delete("nothing")
    async with connect(f"{host}:7022") as client:
        store = client.store("s").with_(retry=20)
        await replicated(store)
        exported = await client.store.export(settings["archive"])
        report(values={key: value async for key, value in store.items()}, exported=[exported.keys, exported.fences])
