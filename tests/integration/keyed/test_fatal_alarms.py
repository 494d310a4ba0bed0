"""An alarm that kills real child processes."""

import asyncio

import pytest

from clusterkit import Config, Node
from tests.integration.keyed.fatal_app import Report, serve
from tests.support.nodes import eventually


@pytest.mark.slow
@pytest.mark.parametrize("has_database", [False, True])
async def test_it_is_given_up_and_the_other_alarms_run(has_database, tmp_path, caplog):
    storage = {"database": f"sqlite:///{tmp_path}/reports.db"} if has_database else {}
    kills, others = tmp_path / "kills", [f"small {number}" for number in range(4)]
    async with Node("reports", config=Config(call_timeout=60), **storage) as node:
        children = await node.start_processes(serve, 2)
        reports = node.actors(Report, hold=False)
        for key in *others, "huge":
            await reports[key].plan(str(kills))

        async with asyncio.timeout(120):
            while any([await reports.alarms(key) for key in (*others, "huge")]):
                await asyncio.sleep(0.1)
        await eventually(lambda: len(children.nodes) == 2, 60)
        assert [await reports.with_(retry=9)[key].read() for key in others] == [True] * 4
        assert kills.read_text() == "xxx"
        await eventually(lambda: "will not be tried again" in caplog.text)
    assert ["Report['huge']" in line for line in caplog.messages if "will not be tried again" in line] == [True]
