"""A member whose clients read and write a few keys until it is killed. It prints each call and each return."""

import asyncio
import json
import os
import random
import sys
import time
from itertools import count

from clusterkit import Config, Conflict, Node, NoQuorum

NUMBERS = count()
PERIOD = 0.5  # seconds after which all clients move on to another key, so that each history stays short


async def record(key, name, argument, work):
    number = f"{os.getpid()}/{next(NUMBERS)}"
    print(json.dumps([number, time.monotonic(), key, name, argument]), flush=True)
    try:
        outcome, result = "ok", await work
    except NoQuorum as error:
        outcome, result = "failed" if error.executed == "no" or name == "read" else "unknown", None
    print(json.dumps([number, time.monotonic(), outcome, result]), flush=True)


async def client(store, chance):
    async def read(key):
        seen[key] = await store.item(key)
        return seen[key].value

    async def swap(key, value):
        try:
            await store.put(key, value, version=seen[key].version)
        except Conflict:
            return False
        return True

    seen = {}
    while True:
        key, value = str(int(time.monotonic() / PERIOD)), f"{os.getpid()}/{next(NUMBERS)}"
        choice = chance.random()
        if choice < 0.4 or key not in seen:
            await record(key, "read", None, read(key))
        elif choice < 0.75:
            await record(key, "cas", [seen[key].value, value], swap(key, value))
        elif choice < 0.95:
            await record(key, "write", value, store.put(key, value))
        else:
            await record(key, "write", None, store.delete(key))
        await asyncio.sleep(chance.random() * 0.01)


async def main():
    async with Node("history", config=Config(call_timeout=2.0, watchdog=None), **json.loads(sys.argv[1])) as node:
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        await asyncio.gather(*(client(node.store("history"), random.Random(f"{node.id.name}{n}")) for n in range(3)))


if __name__ == "__main__":
    asyncio.run(main())
