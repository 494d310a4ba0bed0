"""Release 0.3.0 and the current code continue each other's repeating alarms."""

import os
import subprocess
import sys

import pytest

from tests.integration.support.store_members import ROOT, release_environment, unpack_release

PROGRAM = """
import asyncio, sys
import clusterkit
from clusterkit import GenServer, Node, alarm, call

class Clock(GenServer):
    ticks: list[str]

    @call
    async def start(self) -> None:
        self.set_alarm(self.tick, every=0.05)

    @alarm
    async def tick(self) -> None:
        if sys.argv[2] not in self.ticks:
            self.ticks.append(sys.argv[2])

    @call
    async def read(self) -> list[str]:
        return self.ticks

async def main():
    async with Node("clock", database=sys.argv[1]) as node:
        clock = node.actors(Clock).with_(timeout=60)["wall"]
        if not await clock.read():
            await clock.start()
        while sys.argv[2] not in (ticks := await clock.read()):
            await asyncio.sleep(0.02)
        print(clusterkit.__file__, *ticks)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.essential
def test_an_alarm_that_has_fired_continues_after_a_rollback_and_an_upgrade(tmp_path):
    unpack_release("a3414d3e", released := tmp_path / "released")
    turns = {"current": ROOT, "rollback": released, "upgrade": ROOT}
    for name, source in turns.items():
        command = [sys.executable, "-c", PROGRAM, f"sqlite:///{tmp_path}/clock.db", name]
        variables = os.environ | release_environment(source)
        ran = subprocess.run(
            command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
        )
        assert ran.stdout.startswith(str(source / "clusterkit")), ran.stderr
    assert ran.stdout.split()[-3:] == list(turns)
