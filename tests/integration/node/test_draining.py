"""Work that a closing node has accepted is finished, with real processes and real storage."""

import asyncio

import pytest

import clusterkit.sync
from clusterkit import Config, GenServer, Node, call, cast, job
from clusterkit.testing import Processes
from tests.integration.node.model_server import WORDS, Model
from tests.integration.support.web_servers import isolate_group

isolate_group = pytest.fixture(autouse=True)(isolate_group)
PATIENT = Config(drain_timeout=120, call_timeout=60, watchdog=None)


@pytest.mark.slow
async def test_a_gateway_relays_100_streamed_answers_through_a_rolling_restart():
    async def start(name):
        process = await processes.start(name, "tests.integration.node.model_server:serve")
        await process.reported("name", timeout=60)
        return process

    async def relay(number):
        model = gateway.ref(Model, "model", on=gateway.ring.find(str(number), alive=True))
        async with model.stream(Model.answer) as words:
            return [word async for word in words]

    async with Node("answers", ready=False) as gateway, Processes() as processes:
        answers = []
        for old in [await start("one"), await start("two")]:
            for count in range(50):
                answers.append(asyncio.create_task(relay(len(answers))))
                await asyncio.sleep(0.03)
                if count == 30:
                    old.terminate()
            assert await old.ended(timeout=60) == 0
            await start(f"new-{len(answers)}")
        assert await asyncio.gather(*answers) == [WORDS] * 100


@job
def send_receipt() -> None:
    pass


class Ledger(GenServer):
    total: int = 0

    @cast
    async def book(self) -> None:
        self.total += 1
        self.enqueue_after_save(send_receipt)

    @call
    async def read(self) -> int:
        return self.total


class Till(GenServer):
    async def terminate(self, reason):
        async with self.node.lock("till"):
            for _ in range(5):
                await self.node.actors(Ledger)["ada"].book()


@pytest.mark.parametrize("storage", ["state_dir", "database"])
async def test_the_last_node_saves_the_actors_by_key_that_it_first_uses_while_it_closes(storage, tmp_path):
    place = {storage: str(tmp_path / "state") if storage == "state_dir" else f"sqlite:///{tmp_path}/bank.db"}
    for _ in range(2):
        async with Node("bank", config=PATIENT, **place) as node:
            await node.start(Till())
    async with Node("bank", config=PATIENT, **place) as node:
        assert await node.actors(Ledger)["ada"].read() == 10
        assert [counts.waiting for counts in await node.jobs.counts()] == [10]


def test_try_cast_works_for_blocking_code_and_clients():
    class Inbox(GenServer):
        @cast
        async def put(self) -> None:
            pass

    with clusterkit.sync.Node("post", config=PATIENT) as node:
        inbox = node.start(Inbox(), name="inbox")
        with clusterkit.sync.connect("post") as client:
            refs = inbox, client.ref(Inbox, "inbox")
            assert [ref.try_cast(Inbox.put) for ref in refs] == [True, True]
            node.stop("inbox")
            assert [ref.try_cast(Inbox.put) for ref in refs] == [False, False]
