"""Real processes write the same keys while some are killed and their database fails: every history is linearizable."""

import asyncio
import json
import signal
import sys
from asyncio.subprocess import PIPE
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import pytest

from clusterkit.testing.history import Operation
from clusterkit.testing.linearizability import Register, linearizable
from tests.support import forked
from tests.support.nodes import eventually

WORKER = Path(__file__).with_name("history_worker.py")


class Workers:
    """Three members, and the operations that they have reported."""

    def __init__(self, storage):
        self.storage = storage
        self.processes = {}
        self.readers = []
        self.operations = {}  # by number, with their keys
        self.acknowledged = 0

    async def start(self, *numbers):
        for number in numbers:
            settings = json.dumps(self.storage.settings(number))
            process = self.processes[number] = await forked.start(
                sys.executable, WORKER, settings, stdin=PIPE, stdout=PIPE
            )
            assert await process.stdout.readline() == b"ready\n"
        for number in numbers:
            self.processes[number].stdin.write(b"\n")
            self.readers.append(asyncio.create_task(self.read(self.processes[number].stdout)))

    async def read(self, lines):
        while (line := await lines.readline()).endswith(b"\n"):
            match json.loads(line):
                case [number, called, key, name, argument]:
                    self.operations[number] = key, Operation(number, name, argument, called, outcome="unknown")
                case [number, returned, outcome, result]:
                    key, operation = self.operations[number]
                    self.operations[number] = key, replace(operation, returned=returned, outcome=outcome, result=result)
                    self.acknowledged += outcome == "ok"

    async def work(self, operations=250):
        goal = self.acknowledged + operations
        await eventually(lambda: self.acknowledged >= goal, 120)

    async def kill(self, *numbers):
        killed = [self.processes.pop(number) for number in numbers]
        for process in killed:
            assert process.returncode is None
            process.kill()
        for process in killed:
            await process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, pytest.param(6, marks=pytest.mark.long)])
async def test_histories_are_linearizable(storage, rounds, request):
    workers = Workers(storage)
    try:
        await workers.start(0, 1, 2)
        for turn in range(rounds):
            await workers.work()
            if storage.url:
                workers.processes[1].send_signal(signal.SIGSTOP)
                await asyncio.sleep(0.1)
                workers.processes[1].send_signal(signal.SIGCONT)
            if storage.url.startswith("postgresql"):
                postgres = request.getfixturevalue("postgres")
                postgres.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
                await workers.work()
                if rounds > 1:
                    await asyncio.to_thread(postgres.stop, "immediate")
                    await asyncio.to_thread(postgres.start)
            victims = (0, 1, 2) if storage.url and turn % 2 else (turn % 3,)
            await workers.kill(*victims)
            if len(victims) == 1:
                await workers.work()
            if storage.kind == "memory":  # a further death could take the last majority before the replicas have moved
                break
            await workers.start(*victims)
        await workers.work()
    finally:
        await workers.kill(*workers.processes)
        await asyncio.gather(*workers.readers)
    by_key = defaultdict(list)
    for key, operation in workers.operations.values():
        by_key[key].append(operation)
    assert {True, False} <= {operation.result for _, operation in workers.operations.values()}
    assert [key for key, history in by_key.items() if not linearizable(history, Register())] == []
