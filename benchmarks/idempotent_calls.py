"""What a call of ``Actors.idempotent`` costs, in plain calls: ``python -m benchmarks.idempotent_calls``.

Three members run in this process and keep their replicas in memory. One of them calls the keys that the others own,
and each call changes a number. The figures are the processor time of all three. "By hand" is a plain call whose handler
keeps the results of its latest 1,000 ids in a field.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count, cycle, islice

from benchmarks import report
from benchmarks.side_by_side import take_turns
from clusterkit import Config, GenServer, Node, call
from clusterkit.services.keyed.state.storage import STATES
from clusterkit.testing import LocalCluster

LOADS = {  # the keys, the callers, and the calls to each key before the measurement
    "1,024 keys with few ids, one caller": (1_024, 1, 1),
    "1,024 keys with few ids, 64 callers": (1_024, 64, 1),
    "128 keys with over 32 ids each, 64 callers": (128, 64, 40),
    "one key, 64 callers": (1, 64, 40),
}
PLAIN, WITHOUT_ID, WITH_ID, BY_HAND = "plain", "without an id", "with an id", "ids kept by hand"
CALLS = 512  # in each turn
KEPT_BY_HAND = 1_000


class Account(GenServer):
    """A balance."""

    balance: int
    results: dict[str, int]

    @call
    async def deposit(self, amount: int) -> int:
        """Return the new balance."""
        self.balance += amount
        return self.balance

    @call
    async def deposit_once(self, request: str, amount: int) -> int:
        """Return the balance after the first call with this id."""
        if request not in self.results:
            self.results[request] = await self.deposit(amount)
            if len(self.results) > KEPT_BY_HAND:
                del self.results[next(iter(self.results))]
        return self.results[request]


async def hold(node: Node) -> None:
    node.actors(Account, hold=node.id.name != "a")


async def microseconds(
    send: Callable[[str], Awaitable[object]], keys: Iterator[str], callers: int, calls: int
) -> float:
    async def caller() -> None:
        for key in remaining:
            await send(key)

    remaining, began = islice(keys, calls), time.process_time()
    await asyncio.gather(*(caller() for _ in range(callers)))
    return (time.process_time() - began) / calls * 1e6


async def measure(rounds: int) -> str:
    """Return the table."""
    async with LocalCluster(3, app=hold, config=Config(call_timeout=60)) as cluster:
        accounts, ids = cluster["a"].actors(Account), (f"request {number}" for number in count())
        sends: dict[str, Callable[[str], Awaitable[object]]] = {
            PLAIN: lambda key: accounts[key].deposit(1),
            WITHOUT_ID: lambda key: accounts.idempotent()[key].deposit(1),
            WITH_ID: lambda key: accounts.idempotent(next(ids))[key].deposit(1),
            BY_HAND: lambda key: accounts[key].deposit_once(next(ids), 1),
        }
        rows, states = [], cluster["a"].store.find(STATES + "Account", None, 60)
        for load, (size, callers, earlier) in LOADS.items():
            keys = {way: cycle([f"{load} {way} {number}" for number in range(size)]) for way in sends}
            for way, send in sends.items():
                await microseconds(send, keys[way], 64, size * earlier)
            loads = {way: partial(microseconds, send, keys[way], callers, CALLS) for way, send in sends.items()}
            turns = await take_turns(loads, rounds)
            costs = [report.ratio(turns.ratio(way, PLAIN)) for way in (WITHOUT_ID, WITH_ID, BY_HAND)]
            snapshot = len(await states.get(next(keys[WITH_ID])))
            rows.append([load, report.figure(turns.median(PLAIN), "us"), *costs, f"{snapshot:,}"])
    return report.markdown(["", "a plain call", WITHOUT_ID, WITH_ID, BY_HAND, "bytes of a snapshot with ids"], rows)


def main() -> None:
    options = report.parser(__doc__, rounds=11).parse_args()
    logging.basicConfig(level=logging.ERROR)
    report.publish("idempotent-calls", asyncio.run(measure(options.rounds)), options)


if __name__ == "__main__":
    main()
