"""The queues on the way to a database, on a virtual clock: they recover from an outage at any load that they held."""

import asyncio
from contextlib import suppress
from math import inf

import pytest

from clusterkit import NoQuorum
from clusterkit.runtime import Tasks, now
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.lane import MAX_BATCH, DatabaseLane, Outdated
from clusterkit.services.store.sql.postgres.places import Places
from clusterkit.testing.loop import simulate

TIMEOUT = 5.0
OUTAGE = 10.0, 22.0
CONNECT = 0.5  # seconds that a cancellation costs


class Connection:
    """The times that work takes. A connection that is in use during the outage never answers."""

    def __init__(self):
        self.is_open = True

    async def take(self, seconds):
        was_open, self.is_open = self.is_open, False
        if not was_open:
            await asyncio.sleep(max(0, OUTAGE[1] - now() if now() > OUTAGE[0] else 0) + CONNECT)
        await asyncio.sleep(seconds)
        if OUTAGE[0] < now() < OUTAGE[1]:
            await asyncio.Event().wait()
        self.is_open = True


async def last_failure(operation, rate, timeouts):
    """Return how long after the outage the last operation with at least the usual timeout has failed."""
    failures = [-inf]

    async def run(timeout):
        try:
            await operation(timeout)
        except NoQuorum, TimeoutError:
            if timeout >= TIMEOUT:
                failures.append(now())

    async with asyncio.TaskGroup() as tasks:
        for number in range(int(50 * rate)):
            tasks.create_task(run(timeouts[number % len(timeouts)]))
            await asyncio.sleep(1 / rate)
    assert min(failures[1:]) > OUTAGE[0]
    return max(failures) - OUTAGE[1]


@pytest.mark.parametrize(
    ("wait", "commit", "rate", "timeouts"),
    [
        (0, 0.02, 50, [TIMEOUT]),
        (0, 2.3, 50, [TIMEOUT]),
        (1, 1, 50, [TIMEOUT]),
        (0.2, 0.3, 0.8 * MAX_BATCH / 0.5, [TIMEOUT]),
        (0.2, 0.3, 50, [0.05, TIMEOUT, 0.4, 600]),
    ],
)
def test_a_lane_recovers(wait, commit, rate, timeouts):
    async def main():
        connection, tasks = Connection(), Tasks("test")

        async def run(batch):
            await connection.take(wait)
            if any(queued.has_timed_out for queued in batch):
                raise Outdated
            await connection.take(commit)
            return batch

        lane = DatabaseLane(run, str, tasks, TIMEOUT)
        try:
            return await last_failure(lambda timeout: lane.add(KeyOperation("put", 0, ""), timeout), rate, timeouts)
        finally:
            await tasks.aclose()
            lane.close()

    assert simulate(main) < 2 * TIMEOUT


def test_a_patient_operation_on_a_dead_connection_does_not_hold_its_lane():
    async def main():
        tasks, batches = Tasks("test"), []

        async def run(batch):
            batches.append(batch)
            await asyncio.sleep(3_000 if len(batches) == 1 else 0)
            return batch

        lane = DatabaseLane(run, str, tasks, TIMEOUT)
        patient = lane.add(KeyOperation("put", 0, "patient"), 600)
        await asyncio.sleep(1)
        with suppress(NoQuorum):
            await lane.add(KeyOperation("put", 0, "usual"), TIMEOUT)
        await patient
        await tasks.aclose()
        lane.close()
        return now()

    assert simulate(main) < 2 * TIMEOUT


@pytest.mark.parametrize("timeouts", [[TIMEOUT], [TIMEOUT, TIMEOUT, TIMEOUT, 600]])
@pytest.mark.parametrize("rate", [20, 90])
def test_the_queue_for_a_connection_recovers(rate, timeouts):
    async def main():
        places, idle = Places(3), [Connection() for _ in range(3)]

        async def use(timeout):
            async with asyncio.timeout(timeout):
                came = await places.acquire()
                connection = idle.pop()
                try:
                    async with asyncio.timeout(TIMEOUT):
                        await connection.take(0.025)
                except asyncio.CancelledError:
                    places.note_cancelled(came)
                    raise
                finally:
                    idle.append(connection)
                    places.release()

        return await last_failure(use, rate, timeouts)

    assert simulate(main) < 2 * TIMEOUT
