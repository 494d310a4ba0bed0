"""A bank that both releases run. As a program, it is a member that calls or holds the accounts."""

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path

from clusterkit import Config, GenServer, Node, alarm, call


@dataclass
class Payment:
    cents: int
    memo: str | None = None


class Account(GenServer):
    balance: int

    @call
    async def book(self, payment: Payment) -> int:
        self.balance += payment.cents
        return self.balance

    @alarm
    async def add_interest(self) -> None:
        self.balance += 1


def member(name, folder):
    return Node(
        f"{name}@127.0.0.1:0", cookie="c" * 32, database=f"sqlite:///{folder}/db", config=Config(call_timeout=60)
    )


async def main(role, folder, seed):
    async with member(role, folder) as node:
        await node.ring.join("bank", [seed])
        accounts = node.actors(Account, hold=role == "holder")
        assert await accounts.idempotent("new")["ada"].book(Payment(10)) == 10
        assert await accounts.idempotent("old")["ada"].book(Payment(20)) == 30
        while role == "holder" and not Path(folder, "stop").exists():
            await asyncio.sleep(0.05)


def run():
    asyncio.run(main(*sys.argv[1:]))
