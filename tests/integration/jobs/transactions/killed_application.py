"""Forks applications that each enqueue one job in a transaction, and are killed around its end.

Arguments: the kind of connection, the URL of the application's database, and how many there are. The n-th inserts n into the
table ``orders``, and enqueues the job ``ship`` for it.
"""

import asyncio
import gc
import os
import random
import signal
import sys
import traceback

import clusterkit.sync
from clusterkit import connect
from tests.integration.jobs.transactions.connections import ASYNC, engine, transaction

AT_ONCE = 4


def die():
    os.kill(os.getpid(), signal.SIGKILL)


async def with_driver(number, ending, submit):
    async with transaction(KIND, URL) as tx:
        await tx.execute(f"INSERT INTO orders VALUES ({number})")
        await submit(tx.connection)
        if ending != "nothing":
            await tx.end(ending)
        die()


async def asynchronous(number, ending):
    async with connect("shop") as client:
        await with_driver(number, ending, lambda to: client.jobs.submit("ship", [number], connection=to))


def blocking(number, ending):
    async def submit(connection):
        clusterkit.sync.connect("shop").jobs.submit("ship", [number], connection=connection)

    with_driver(number, ending, submit).send(None)


def in_django(number, ending):
    from django.db import connection, transaction  # noqa: PLC0415

    with transaction.atomic():
        transaction.on_commit(die)  # before any callback of the job
        connection.cursor().execute(f"INSERT INTO orders VALUES ({number})")
        clusterkit.sync.connect("shop").jobs.submit("ship", [number], connection=connection)
        transaction.set_rollback(ending == "rollback")
        if ending == "nothing":
            die()
    die()


def fork(number, ending):
    if os.fork() == 0:
        try:
            if KIND in ASYNC:
                asyncio.run(asynchronous(number, ending))
            else:
                (in_django if KIND == "django" else blocking)(number, ending)
        except BaseException:
            traceback.print_exc()
        os._exit(1)


async def warm_up():
    """Import and compile what each application would, once."""
    async with connect("shop") as client:
        await client.jobs.counts()
    if "sqlalchemy" in KIND:
        engine(KIND, URL)
        async with transaction(KIND, URL) as tx:
            await tx.execute("SELECT 1")


def reap():
    assert os.waitstatus_to_exitcode(os.wait()[1]) == -signal.SIGKILL


if __name__ == "__main__":
    KIND, URL, COUNT = sys.argv[1], sys.argv[2], int(sys.argv[3])
    if KIND == "django":
        import django

        django.setup()
    asyncio.run(warm_up())
    gc.freeze()
    chance = random.Random(KIND)
    for number in range(COUNT + AT_ONCE):
        if number >= AT_ONCE:
            reap()
        if number < COUNT:
            fork(number, chance.choice(["commit", "commit", "rollback", "nothing"]))
