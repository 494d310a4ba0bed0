"""See which members come and go, and which of them owns a key.

python examples/watch_members.py
"""

import asyncio

from clusterkit import MemberDown, MemberUp, Node, RingChanged


async def main() -> None:
    async with Node("keys") as one:
        ring = one.ring
        ring.on(MemberUp, lambda event: print("up:", event.member.name))
        ring.on(RingChanged, lambda event: print(f"{event.moved:.0%} of all keys have another owner"))
        async with Node("keys") as two, Node("keys"):
            await ring.converged()  # all live members now have the same view

            key = next(key for key in map(str, range(1_000)) if ring.find(key).name == "keys-2")
            print("who may own the key, in order:", ", ".join(node.name for node in ring.range(key)))

            events = ring.events()  # all events from now on, in order
            await two.aclose(leave=False)  # it stays a member, as for a restart
            async for event in events:
                if isinstance(event, MemberDown):
                    print("down:", event.member.name, f"({event.member.why})")
                    break
            await events.aclose()
            print("its owner:", ring.find(key).name, "| who stands in:", ring.find(key, alive=True).name)

            await ring.remove("keys-2")
            print("its owner:", ring.find(key).name)


if __name__ == "__main__":
    asyncio.run(main())
