"""The errors that a deploy and `enqueue_after_save` can cause name a remedy, and it works."""

import asyncio
from dataclasses import make_dataclass

import pytest

from clusterkit import ClusterError, GenServer, call, job
from clusterkit.errors import UnknownJob
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


def version(*new_fields):
    turn = make_dataclass("Turn", [("question", str), *new_fields])

    class Chat(GenServer):
        @call
        async def read(self) -> turn:
            return turn("hello")

    return Chat


async def test_a_new_field_needs_the_default_none():
    old = version()
    async with SimCluster(2) as sim:
        await sim["b"].start(version(("model", str, "large"))(), name="wrong")
        await sim["b"].start(version(("model", str | None, None))(), name="right")
        with pytest.raises(ClusterError, match="'model'.*default None"):
            await sim["a"].ref(old, "wrong", on="b").call(old.read)
        assert (await sim["a"].ref(old, "right", on="b").call(old.read)).question == "hello"


async def test_a_job_that_is_not_stored_yet_can_be_cancelled_a_moment_later():
    @job
    async def answer() -> None: ...

    class Chat(GenServer):
        @call
        async def ask(self) -> str:
            return self.enqueue_after_save(answer)

    async with SimCluster(1) as sim:
        handle = sim["a"].jobs.handle(await sim["a"].actors(Chat, save="after")["ada"].ask())
        with pytest.raises(UnknownJob, match="enqueue_after_save.*try again"):
            await handle.cancel()
        await asyncio.sleep(1)
        assert await handle.cancel()
