"""An actor by key and its jobs can be tested together, with each kind of queue and each way to run the actor."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import clusterkit.sync
from clusterkit import CallCycle, CallError, Config, GenServer, Node, call, cast, current_job, hooks, job
from clusterkit.testing import IsolatedJobs, isolated

PATIENT = Config(call_timeout=60, drain_timeout=60, watchdog=None)
shop = None  # the blocking node of the running test; one that stayed would keep the nodes of other tests open


@pytest.fixture(autouse=True)
def _own_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    monkeypatch.setitem(globals(), "shop", clusterkit.sync.Node("shop"))
    yield
    shop.close()
    assert not hooks.SENDING


class Chat(GenServer):
    lines: list[str]
    crash_on = (ValueError,)

    def __init__(self, model):  # so that only the test can create one
        self._model = model

    @call
    async def ask(self, name: str) -> None:
        self.lines.append("question")
        self.enqueue_after_save(JOBS[name], self.key)

    @call
    async def ask_directly(self, name: str, key: str = "") -> str:
        self.lines.append("question")
        handle = await self.node.jobs.enqueue(JOBS[name], key or self.key)
        return (await handle.info()).state

    @call
    async def ask_and_crash(self) -> None:
        self.enqueue_after_save(answer, self.key)
        raise ValueError

    @call
    async def finish(self) -> None:
        self.lines.append(self._model())

    @cast
    async def note(self, line: str) -> None:
        self.lines.append(line)

    @call
    async def each(self):
        for line in self.lines:
            yield line

    @call
    async def read(self) -> list[str]:
        return self.lines


class Tenant(GenServer):
    @call
    async def charge(self, key: str) -> None:
        await self.node.actors(Chat).with_(timeout=60)[key].finish()


@job(retries=0)
async def answer(key: str) -> None:
    await current_job().node.actors(Chat).with_(timeout=60)[key].finish()


@job(retries=0)
def answer_in_thread(key: str) -> None:
    current_job().sync.actors(Chat).with_(timeout=60)[key].finish()


@job(retries=0)
def answer_on_blocking_node(key: str) -> None:
    shop.actors(Chat).with_(timeout=60)[key].finish()


@job(retries=0)
async def answer_through_tenant(key: str) -> None:
    await current_job().node.actors(Tenant).with_(timeout=60)["acme"].charge(key)


@job(retries=0)
async def repeat(key: str) -> None:
    chats = current_job().node.actors(Chat).with_(timeout=60)
    async with chats.stream(key, Chat.each) as lines:
        [first] = [line async for line in lines]
    await chats[key].note(first)
    await chats[key].read()


@job(retries=0)
async def fail(key: str) -> None:
    raise KeyError(key)


@job(retries=0)
async def kill(key: str) -> None:
    chats = current_job().node.actors(Chat).with_(timeout=60)
    await chats[key].note(f"killed: {await chats.kill(key)}")
    await chats[key].read()


JOBS = {
    "kill": kill,
    "async": answer,
    "thread": answer_in_thread,
    "blocking node": answer_on_blocking_node,
    "other actor": answer_through_tenant,
    "repeat": repeat,
    "fail": fail,
}


@asynccontextmanager
async def chat_on(place, model=lambda: "answer", key="ada", **options):
    if place == "node":
        async with Node("shop", config=PATIENT) as node:
            yield node.actors(Chat, factory=lambda: Chat(model), **options)[key]
    else:
        options |= {"key": key} if place == "isolated" else {"name": key}
        async with isolated(Chat(model), config=PATIENT, **options) as ref:
            yield ref.proxy


PLACES = ["node", "isolated", "without a key"]
each_queue = pytest.mark.parametrize("eager", [False, True], ids=["collecting", "eager"])


@pytest.mark.quick
@each_queue
@pytest.mark.parametrize("place", PLACES)
async def test_a_job_reaches_the_actor_under_test(place, eager):
    async with IsolatedJobs(eager=eager) as queue, chat_on(place) as chat:
        await chat.ask("async")
        assert [info.args for info in queue.enqueued(answer)] == [["ada"]]
        await queue.arun()
        assert await chat.read() == ["question", "answer"]


@pytest.mark.slow
@each_queue
@pytest.mark.parametrize("name", ["thread", "blocking node", "other actor"])
async def test_a_job_reaches_an_isolated_actor_in_any_way(name, eager):
    async with chat_on("isolated") as chat, IsolatedJobs(eager=eager) as queue:
        await chat.ask(name)
        await queue.arun()
        assert await chat.read() == ["question", "answer"]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", ["async", pytest.param("other actor", marks=pytest.mark.slow)])
async def test_an_eager_job_finishes_its_calls_before_the_node_of_its_actor_closes(place, name):
    answers = []
    async with IsolatedJobs(eager=True) as queue:
        async with chat_on(place, lambda: answers.append(1) or "answer") as chat:
            await chat.ask(name)
        assert ([info.state for info in queue.enqueued()], answers) == (["done"], [1])


async def test_an_eager_job_can_call_its_actor_through_the_reference_of_the_test(monkeypatch):
    @job(retries=0)
    async def answer_by_reference(_: str) -> None:
        await chat.finish()

    monkeypatch.setitem(JOBS, "reference", answer_by_reference)
    async with IsolatedJobs(eager=True) as queue, chat_on("isolated") as chat:
        await chat.ask("reference")
        while queue.enqueued(state="waiting"):  # or `arun` might take the job
            await asyncio.sleep(0.01)
        await queue.arun()
        assert await chat.read() == ["question", "answer"]


async def test_a_job_can_stream_from_an_isolated_actor_and_cast_to_it():
    async with IsolatedJobs() as queue, chat_on("isolated") as chat:
        await chat.ask("repeat")
        await queue.arun()
        assert await chat.read() == ["question", "question"]


async def test_two_isolated_actors_of_one_class_each_get_their_own_jobs():
    async with IsolatedJobs() as queue, chat_on("isolated") as ada, chat_on("isolated", lambda: "no", "bob") as bob:
        await ada.ask("async")
        await bob.ask("async")
        await queue.arun()
        assert [await ada.read(), await bob.read()] == [["question", "answer"], ["question", "no"]]


async def test_other_keys_of_an_isolated_class_and_later_jobs_use_the_cluster():
    class Counter(GenServer):
        count: int = 0

        @call
        async def add(self) -> int:
            self.count += 1
            return self.count

    @job
    async def add(key: str) -> int:
        return await current_job().node.actors(Counter).with_(timeout=60)[key].add()

    async with IsolatedJobs() as queue, Node("shop", config=PATIENT) as node:
        async with isolated(Counter(), key="ada") as ada:
            await ada.proxy.add()
            await node.jobs.enqueue(add, "all")
            await queue.arun()
        await node.jobs.enqueue(add, "ada")
        assert [info.result for info in await queue.arun()] == [1]
        assert await node.actors(Counter)["all"].add() == 2


async def test_a_job_uses_the_name_that_a_running_node_has_given_to_a_class():
    class Basket(GenServer):
        count: int = 0

        @call
        async def add(self) -> int:
            self.count += 1
            return self.count

    @job
    async def add() -> int:
        return await current_job().node.actors(Basket).with_(timeout=60)["ada"].add()

    async with IsolatedJobs() as queue:
        for name in "Cart", None:
            async with Node("shop", config=PATIENT) as node:
                await node.actors(Basket, name=name)["ada"].add()
                await node.jobs.enqueue(add)
                assert [info.result for info in await queue.arun()] == [2]


async def test_every_key_stays_on_the_node_that_has_the_factory():
    async with IsolatedJobs() as queue, Node("shop", config=PATIENT) as node:
        chats = node.actors(Chat, factory=lambda: Chat(lambda: "mock"))
        for key in "abcdefgh":
            await chats[key].ask("async")
        await queue.arun()
        assert [(await chats[key].read())[-1] for key in "abcdefgh"] == ["mock"] * 8


@pytest.mark.parametrize("save", ["before", "after"])
async def test_the_queue_shows_the_jobs_of_answered_calls_once_and_no_others(save):
    async with IsolatedJobs() as queue:
        async with chat_on("isolated", save=save) as chat:
            with pytest.raises((ValueError, CallError)):
                await chat.ask_and_crash()
            assert queue.enqueued() == []
            await chat.ask("async")
            assert len(queue.enqueued()) == 1
            await chat.ask("async")
            queue.clear()
        assert queue.enqueued() == []


async def test_an_eager_job_that_fails_is_logged_and_its_actor_continues(caplog):
    async with IsolatedJobs(eager=True) as queue, chat_on("without a key") as chat:
        await chat.ask("fail")
        await queue.arun(check=False)
        assert [info.state for info in queue.enqueued()] == ["failed"]
        assert await chat.read() == ["question"]
    assert "KeyError" in caplog.text


async def test_the_calls_of_a_test_wait_for_an_eager_job_that_leaves_its_actor_alone():
    begun, events = asyncio.Event(), []

    class Ledger(GenServer):
        @call
        async def book(self) -> None: ...

    @job
    async def ship() -> None:
        await current_job().node.actors(Ledger).with_(timeout=60)["ada"].book()
        begun.set()
        await asyncio.sleep(0.1)
        events.append("shipped")

    class Order(GenServer):
        @call
        async def pay(self) -> None:
            self.enqueue_after_save(ship)

        @call
        async def look(self) -> None:
            events.append("looked")

    async with IsolatedJobs(eager=True), isolated(Order(), key="ada", config=PATIENT) as order:
        await order.proxy.pay()
        await asyncio.wait_for(begun.wait(), 60)
        await order.proxy.look()
    assert events == ["shipped", "looked"]


async def test_a_node_closes_without_a_warning_after_its_eager_queue(caplog):
    async with Node("shop", config=PATIENT) as node:
        chat = node.actors(Chat, factory=lambda: Chat(str), save="after")["ada"]
        async with IsolatedJobs(eager=True):
            await chat.ask("async")
    assert "delay_close" not in caplog.text


def test_an_eager_job_calls_its_actor_on_a_blocking_node():
    with IsolatedJobs(eager=True) as queue:
        chat = shop.actors(Chat, factory=lambda: Chat(lambda: "answer")).with_(timeout=60)["ada"]
        for name in ("async", "blocking node"):
            chat.ask(name)
            queue.run()
        assert chat.read() == ["question", "answer"] * 2


async def test_a_job_kills_the_isolated_actor():
    async with IsolatedJobs() as queue, chat_on("isolated") as chat:
        await chat.ask("kill")
        await queue.arun()
        assert await chat.read() == ["question", "killed: True"]


@pytest.mark.parametrize("place", ["node", "isolated"])  # no second `Chat` can be created
async def test_an_eager_job_cannot_call_the_actor_that_waits_for_it(place):
    async with IsolatedJobs(eager=True), chat_on(place) as chat:
        with pytest.raises(CallCycle):
            await chat.ask_directly("async")


@pytest.mark.parametrize("place", ["node", "isolated"])
async def test_a_collected_job_reaches_the_actor_whose_handler_has_enqueued_it_directly(place):
    async with IsolatedJobs() as queue, chat_on(place) as chat:
        assert await chat.ask_directly("async") == "waiting"
        await queue.arun()
        assert await chat.read() == ["question", "answer"]


async def test_a_handler_waits_for_an_eager_job_that_does_not_call_it_and_gets_its_error():
    async with IsolatedJobs(eager=True), chat_on("isolated") as chat, chat_on("isolated", key="bob") as other:
        assert await chat.ask_directly("async", "bob") == "done"
        assert await other.read() == ["answer"]
        with pytest.raises(KeyError):
            await chat.ask_directly("fail")


class Parcel(GenServer):
    is_marked: bool = False

    @call
    async def send(self, way: str) -> str:
        handle = await self.node.jobs.enqueue(deliver, self.key, way)
        return (await handle.info()).state

    @call(concurrent=True)
    async def send_concurrently(self) -> bool:
        await self.node.jobs.enqueue(deliver, self.key, "call")
        return self.is_marked

    @call
    async def send_from_thread(self) -> str:
        return await asyncio.to_thread(lambda: shop.jobs.enqueue(deliver, self.key, "call").info().state)

    @call
    async def mark(self) -> None:
        self.is_marked = True

    @call(concurrent=True)
    async def track(self) -> None: ...


class Depot(GenServer):
    @call
    async def mark(self, key: str) -> None:
        await self.node.actors(Parcel)[key].mark()


@job(retries=0)
async def deliver(key: str, way: str) -> None:
    node = current_job().node
    if way == "other actor":
        await node.actors(Depot).with_(timeout=60)["north"].mark(key)
    elif way == "concurrent":
        await node.actors(Parcel).with_(timeout=60)[key].track()
    else:
        await node.actors(Parcel).with_(timeout=60)[key].mark()
    if way == "fail":
        raise KeyError(key)


@pytest.mark.parametrize("options", [{"key": "ada"}, {}], ids=["with a key", "without a key"])
async def test_an_isolated_handler_waits_for_an_eager_job_that_calls_its_key_and_gets_its_error(options):
    async with IsolatedJobs(eager=True), isolated(Parcel(), config=PATIENT, **options) as parcel:
        assert await parcel.proxy.send("call") == "done"
        assert await parcel.proxy.send("other actor") == "done"
        assert await parcel.proxy.send_from_thread() == "done"
        with pytest.raises(KeyError):
            await parcel.proxy.send("fail")


async def test_the_eager_job_of_a_concurrent_handler_reaches_the_isolated_actor_before_enqueue_returns():
    async with IsolatedJobs(eager=True), isolated(Parcel(), key="ada", config=PATIENT) as parcel:
        assert await parcel.proxy.send_concurrently()


async def test_on_a_node_a_handler_waits_for_an_eager_job_that_calls_a_concurrent_handler_of_its_key():
    async with IsolatedJobs(eager=True), Node("shop", config=PATIENT) as node:
        assert await node.actors(Parcel)["ada"].send("concurrent") == "done"
