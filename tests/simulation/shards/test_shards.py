"""Shards as a program sees them: rows, errors, hooks, and the life of a member's shard."""

import asyncio
import logging
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import Generic, TypeVar

import pytest

from clusterkit import (
    ArgumentError,
    CallTimeout,
    Config,
    ConfigError,
    GenServer,
    MessageTooLarge,
    NameInUse,
    NoQuorum,
    NoReply,
    NoSuchMethod,
    Shard,
    Stop,
    UnsupportedPayload,
    UsageError,
    ValueUnreadable,
    call,
    cast,
    connect,
    deadline,
    hooks,
    on,
)
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation

KEYS = [f"key{number}" for number in range(30)]
T = TypeVar("T")


class Lists(Shard[list[int]]):
    @call
    async def add(self, key: str, number: int = 1) -> list[int]:
        self.rows.setdefault(key, []).append(number)
        return self.rows[key]

    @call
    async def read(self, key: str) -> list[int] | None:
        return self.rows.get(key)

    @call
    async def where(self, key: str) -> tuple[str, str]:
        return self.node.id.name, self.caller.peer.name

    @call
    async def everything(self) -> dict[str, list[int]]:
        return dict(self.rows)


def cluster(cls=Lists, size=3, **options):
    async def app(node):
        node.shards(cls, "lists")

    return SimCluster(size, app=app, **options)


def client_of(sim, member="a"):
    return connect(sim.address(member), cookie=COOKIE, network=sim.world.network("client"))


async def owners(table):
    return {name for name, _ in await asyncio.gather(*map(table.proxy.where, KEYS))}


@pytest.mark.quick
async def test_members_and_a_client_share_the_rows_with_the_store_of_the_same_name():
    async with cluster() as sim, client_of(sim) as client:
        for number, user in enumerate([sim["a"], sim["b"], client]):
            table = user.shards(Lists, "lists")
            assert await table.call(Lists.add, "ada", number=number) == list(range(number + 1))
        await sim["c"].store("lists", type=list[int]).put("bob", [7], ttl=60)
        assert await table.proxy.add(number=1, key="bob") == [7, 1]

        assert (await sim["c"].store("lists").item("bob")).ttl is not None
        rows = {key: row for part in await table.call_all(Lists.everything) for key, row in part.items()}
        assert rows == {"ada": [0, 1, 2], "bob": [7, 1]}
        holders = await table.holders("ada")
        assert (holders[0], sorted(holders)) == ((await table.proxy.where("ada"))[0], ["a", "b", "c"])

        await asyncio.sleep(61)
        assert await table.proxy.read("bob") is None


async def test_a_client_finds_the_members_that_have_the_table():
    async with SimCluster(4) as sim, client_of(sim) as client:
        table = client.shards(Lists, "lists")
        with pytest.raises(NoQuorum, match=r"node\.shards") as raised:
            await table.proxy.add("ada")
        assert raised.value.executed == "no"

        sim["a"].shards(Lists, "another")
        sim["c"].shards(Lists, "lists")
        assert await table.holders("ada") != []
        assert await table.proxy.add("ada") == [1]


async def test_concurrent_calls_for_one_key_share_writes():
    async with cluster() as sim:
        table = sim["a"].shards(Lists, "lists")
        answers = await asyncio.gather(*(table.proxy.add("hot", number) for number in range(200)))
        assert sorted(map(len, answers)) == list(range(1, 201))
        writes = sum(
            count for node in sim.running for (kind, _), count in node.store.operations.items() if kind == "put"
        )
        assert writes < 20


async def test_more_concurrent_calls_than_a_mailbox_holds_all_succeed():
    async with cluster() as sim, client_of(sim) as client:
        for user in (sim["a"], client):
            table = user.shards(Lists, "lists")
            await asyncio.gather(*(table.proxy.add(f"key{number}") for number in range(1_500)))
        assert [row for part in await table.call_all(Lists.everything) for row in part.values()] == [[1, 1]] * 1_500


# -- rows


async def test_reading_a_row_writes_nothing_even_if_its_bytes_would_differ():
    @dataclass
    class Now:
        tags: set[int]
        stars: int = 0

    class Reader(Shard[Now]):
        @call
        async def read(self, key: str) -> int:
            return self.rows[key].stars

    async with cluster(Reader, 1) as sim:
        store = sim["a"].store("lists")
        version = await store.put("ada", {"tags": [8, 0, 16]})
        assert await sim["a"].shards(Reader, "lists").proxy.read("ada") == 0
        assert (await store.item("ada")).version == version


async def test_a_change_keeps_the_stored_fields_that_the_class_lacks():
    def define(*, has_stars):
        @dataclass
        class Page:
            title: str
            if has_stars:
                stars: int

        return Page

    new, old = define(has_stars=True), define(has_stars=False)

    class Pages(Shard[old]):
        @call
        async def rename(self, key: str) -> None:
            self.rows[key].title = "after"

    async with cluster(Pages, 1) as sim:
        store = sim["a"].store("lists", type=new)
        await store.put("ada", new("before", 5))
        await sim["a"].shards(Pages, "lists").proxy.rename("ada")
        assert await store.get("ada") == new("after", 5)


async def test_the_type_of_rows_is_found_through_generic_classes_and_may_be_left_out():
    class Sets(Shard[set[T]], Generic[T]):
        @call
        async def add(self, key: str, value: object) -> None:
            self.rows.setdefault(key, set()).add(value)

    class Numbers(Sets[int]):
        pass

    class Untyped(Shard):
        @call
        async def put(self, key: str, value: object) -> None:
            self.rows[key] = value

    async with SimCluster(1) as sim:
        numbers = sim["a"].shards(Numbers, "numbers")
        await numbers.proxy.add("ada", 1)
        with pytest.raises(UnsupportedPayload, match="'ada'"):
            await numbers.proxy.add("ada", "two")
        await sim["a"].shards(Untyped, "untyped").proxy.put("ada", {"any": [None]})
        assert await sim["a"].store("numbers", type=set[int]).get("ada") == {1}
        assert await sim["a"].store("untyped").get("ada") == {"any": [None]}


async def test_a_key_may_be_an_enum_member_or_have_any_characters():
    key = StrEnum("Colour", {"RED": "red"}).RED

    class Colours(Lists):
        @call
        async def paint(self, colour: type(key)) -> list[int]:
            return await self.add(colour)

    async with cluster(Colours) as sim:
        table = sim["a"].shards(Colours, "lists")
        assert await table.proxy.paint(key) == [1]
        for other in ("\0", "é/😀", "k" * 1_024):
            await table.proxy.add(other)
        found = {key for part in await table.call_all(Colours.everything) for key in part}
        assert found == {"red", "\0", "é/😀", "k" * 1_024}


async def test_a_result_and_arguments_may_be_wider_than_a_row():
    class Echo(Shard[int]):
        @call
        async def echo(self, key: str, numbers: list[int]) -> list[int]:
            return numbers

    async with cluster(Echo) as sim:
        numbers = list(range(70_000))
        for name in "abc":
            assert await sim[name].shards(Echo, "lists").proxy.echo("ada", numbers) == numbers


# -- mistakes


class Careless(Lists):
    @call
    async def do(self, key: str, mistake: str) -> object:  # noqa: C901
        await self.add(key, 2)
        table = self.node.shards(Careless, "lists")
        match mistake:
            case "raises":
                raise KeyError(key)
            case "other row":
                return self.rows.get("other")
            case "all rows":
                return len(self.rows)
            case "wrong type":
                self.rows[key].append("three")
            case "huge row":
                self.rows[key] += [1 << 40] * 60_000
                self.rows[key] = [*self.rows[key], *self.rows[key]]
            case "unsendable result":
                return object()
            case "no reply":
                raise NoReply
            case "stop":
                raise Stop(reply=1)
            case "defer":
                return self.defer(self.caller, asyncio.sleep(0))
            case "reply":
                await self.reply(self.caller, 1)
            case "own table":
                return await table.proxy.read("other")
            case "own table through an actor":
                return await self.node.ref(Middleman, "middleman", on="a").proxy.read()
            case "too slow":
                await asyncio.sleep(6)
        return None

    @call
    async def create(self) -> None:
        self.rows["new"] = []


class Middleman(GenServer):
    @call
    async def read(self) -> object:
        return await self.node.shards(Careless, "lists").proxy.read("other")


MISTAKES = {
    "raises": KeyError,
    **dict.fromkeys(["other row", "all rows", "no reply", "stop", "defer", "reply"], UsageError),
    **dict.fromkeys(["own table", "own table through an actor"], UsageError),
    **dict.fromkeys(["wrong type", "unsendable result"], UnsupportedPayload),
    "huge row": (UnsupportedPayload, MessageTooLarge),
    "too slow": CallTimeout,
}


async def test_a_mistake_in_a_handler_reaches_the_caller_and_changes_nothing():
    async with cluster(Careless) as sim, client_of(sim) as client:
        await sim["a"].start(Middleman(), name="middleman")
        await client.shards(Careless, "lists").proxy.add("ada")
        for user in (sim["a"], sim["b"], sim["c"], client):
            table = user.shards(Careless, "lists")
            for mistake, kind in MISTAKES.items():
                with pytest.raises(kind) as raised:
                    await table.proxy.do("ada", mistake)
                assert "clusterkit.shards" not in f"{raised.value} {getattr(raised.value, '__notes__', '')}"
                assert await table.proxy.read("ada") == [1], mistake
            with pytest.raises(UsageError, match="'new'"):
                await table.call_all(Careless.create)


async def test_a_mistake_of_the_caller_is_refused():
    class Newer(Lists):
        @call
        async def added_later(self, key: str) -> None:
            pass

        async def helper(self, key: str) -> None:
            pass

    async with cluster() as sim, client_of(sim) as client:
        table = client.shards(Newer, "lists")
        with pytest.raises(NoSuchMethod, match="added_later") as raised:
            await table.proxy.added_later("ada")
        assert raised.value.executed == "no"
        with pytest.raises(ArgumentError, match="not exported"):
            await table.call(Newer.helper, "ada")
        with pytest.raises(TypeError, match="add"):
            await table.proxy.add("ada", 1, 2)
        for arguments in ([], [7], [""]):
            with pytest.raises(ArgumentError, match="call_all"):
                await table.proxy.add(*arguments)
        with pytest.raises(ConfigError):
            await table.proxy.add("k" * 1_025)
        with deadline(0), pytest.raises(CallTimeout) as raised:
            await table.proxy.add("ada")
        assert raised.value.executed == "no"
        with pytest.raises(NoSuchMethod, match=r"node\.shards"):
            await client.ref(Lists, "lists").proxy.add("ada")

        await client.store("lists").put("bob", "no list")
        with pytest.raises(ValueUnreadable, match="'bob'"):
            await table.proxy.read("bob")


@pytest.mark.parametrize(
    ("name", "export"),
    [
        *(("handler", export) for export in (cast, on("event"), call(concurrent=True), call(cancellable=True))),
        *((name, call) for name in ("rows", "merge", "row_added")),
    ],
)
async def test_a_class_with_a_handler_that_a_shard_cannot_have_is_refused(name, export):
    async def handler(self, key):
        pass

    with pytest.raises(TypeError, match=f"Wrong.{name}"):
        type("Wrong", (Shard,), {name: export(handler)})


@pytest.mark.parametrize(
    "body", [{"rows": {}}, {"__annotations__": {"rows": dict}}, {"merge": Lists.read}, {"row_added": asyncio.sleep}]
)
async def test_a_class_with_its_own_rows_or_an_async_hook_is_refused(body):
    with pytest.raises(TypeError, match="Wrong"):
        type("Wrong", (Shard,), body)
    with pytest.raises(UsageError, match="delete that line"):
        Lists().rows = {}


async def test_a_table_is_opened_once_with_one_class():
    async with SimCluster(1) as sim:
        node = sim["a"]
        await node.start(Middleman(), name="taken")
        node.shards(Lists, "lists")
        for arguments, options, kind in [
            ((Careless, "lists"), {}, NameInUse),
            ((Lists, "taken"), {}, NameInUse),
            ((Lists, "lists"), {"hold": False}, ConfigError),
            ((Middleman, "other"), {}, ConfigError),
            ((Lists(), "other"), {}, ConfigError),
            ((Lists, "clusterkit.jobs"), {}, ConfigError),
            ((type("None", (Lists,), {"copies": 0}), "other"), {}, ConfigError),
        ]:
            with pytest.raises(kind):
                node.shards(*arguments, **options)


async def test_a_class_with_other_copies_is_refused_and_does_not_see_an_empty_table():
    async with SimCluster(3) as sim:
        await sim["a"].store("lists").put("ada", [1])
        table = sim["b"].shards(type("Five", (Lists,), {"copies": 5}), "lists")
        for attempt in (table.proxy.read("ada"), table.call_all(Lists.everything)):
            with pytest.raises(ConfigError, match="copies=3"):
                await attempt


# -- hooks and telemetry


async def test_hooks_telemetry_and_caller_show_the_programs_handler_once():
    seen, stops = [], []

    def send(work):
        seen.append(("send", work.name, work.owner, work.id))
        work.headers["user"] = "ada"

    @contextmanager
    def around(work):
        seen.append(("run", work.name, work.owner, work.id, work.headers.get("user")))
        yield

    async def app(node):  # so that every call must wait for a read
        if node.id.name != "c":
            node.shards(Lists, "lists", hold=node.id.name == "b")

    async with SimCluster(3, app=app) as sim, client_of(sim) as client:
        sim["b"].telemetry.attach("clusterkit.call.stop", lambda _, __, about: stops.append(about))
        hooks.on_send(send), hooks.around(around)
        try:
            for user in (sim["a"], client):
                table = user.shards(Lists, "lists")
                assert {await table.proxy.where(key) for key in KEYS} == {("b", "a")}
        finally:
            hooks.remove(send), hooks.remove(around)
    assert seen == [("send", "where", "Lists", "lists"), ("run", "where", "Lists", "lists", "ada")] * 2 * len(KEYS)
    own = Counter((about["server"], about["handler"]) for about in stops if about["kind"] == "Lists")
    assert own == {("lists", "where"): 2 * len(KEYS)}


# -- the life of a shard


@pytest.mark.parametrize("step", ["init", "handle_continue", "terminate"])
async def test_a_shard_that_starts_or_stops_slowly_costs_no_rows(step):
    class Slow(Lists):
        async def pause(self, name):
            await asyncio.sleep(30 if (name, self.node.id.name) == (step, "c") else 0)

        async def init(self):
            self.continue_with(None)
            await self.pause("init")

        async def handle_continue(self, _):
            await self.pause("handle_continue")

        async def terminate(self, reason):
            await self.pause("terminate" if reason == "normal" else "")

    async with cluster(Slow) as sim:
        table = sim["a"].shards(Slow, "lists")
        stopping = asyncio.ensure_future(
            sim["c"].stop("lists", timeout=60) if step == "terminate" else asyncio.sleep(0)
        )
        await asyncio.sleep(0.1)
        assert await owners(table) == {"a", "b"}
        await asyncio.gather(stopping, asyncio.sleep(35))
        assert await owners(table) == {"a", "b", "c"}


async def test_a_shard_that_cannot_start_is_tried_again_less_and_less_often(caplog):
    class Broken(Lists):
        async def init(self):
            starts.append(asyncio.get_running_loop().time())
            if len(starts) < 5:
                raise FileNotFoundError("stopwords.txt")

    starts = []
    async with cluster(Broken, 1) as sim:
        assert await sim["a"].shards(Broken, "lists").with_(timeout=30).proxy.add("ada") == [1]
    assert [round(start - starts[0]) for start in starts] == [0, 1, 3, 7, 15]
    assert [record.exc_info[0] for record in caplog.records if record.levelno == logging.ERROR] == [
        FileNotFoundError
    ] * 4
    caplog.clear()


async def test_an_unready_member_owns_rows_only_if_no_other_can():
    async with cluster() as sim:
        table = sim["a"].shards(Lists, "lists")
        for name, expected in [("c", {"a", "b"}), ("b", {"a"}), ("a", {"a", "b", "c"})]:
            sim[name].ring.set_ready(False)
            await asyncio.sleep(2)
            assert await owners(table) == expected


async def test_a_task_of_a_shard_may_call_the_table_but_not_keep_a_handlers_rows():
    class Follower(Lists):
        @call
        async def add_later(self, key: str) -> None:
            self.create_task(self.later(self.rows, key))

        async def later(self, rows, key):
            with pytest.raises(UsageError, match="ended"):
                rows[key] = [2]
            await self.node.shards(Follower, "lists").proxy.add(key)

    async with cluster(Follower) as sim:
        table = sim["a"].shards(Follower, "lists")
        await table.proxy.add_later("ada")
        await asyncio.sleep(1)
        assert await table.proxy.read("ada") == [1]


async def test_the_last_member_answers_the_calls_that_it_has_taken_before_it_closes(tmp_path):
    async with cluster(size=1, state_dir=tmp_path, config=Config(leave_on_close=False)) as sim:
        table = sim["a"].shards(Lists, "lists")
        await table.call_all(Lists.everything)
        calls = asyncio.gather(*map(table.proxy.add, KEYS))
        await asyncio.sleep(0)
        await sim.stop("a")
        assert await calls == [[1]] * len(KEYS)
        await sim.start("a")
        assert await sim["a"].shards(Lists, "lists").call_all(Lists.everything) == [{key: [1] for key in KEYS}]
