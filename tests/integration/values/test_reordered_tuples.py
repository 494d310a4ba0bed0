"""Named tuples outside any object, in stores and jobs, when a later version of the program reorders their fields."""

import asyncio
import sys
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace

import pytest

from clusterkit import ConfigError, Node, NoQuorum, ValueUnreadable, connect, current_job, job, message, sync
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.history import Step
from clusterkit.jobs.model.records import FAILED, JobRecord, load
from clusterkit.jobs.running.step_results import Results
from clusterkit.testing import SimCluster
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK
from tests.unit.keyed.fields.test_tuple_order import point

XY, YX = point("x", "y"), point("y", "x")
RECORDS = "clusterkit.tuples.3"


@pytest.fixture
def settings(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    return {"database": f"sqlite:///{tmp_path}/shop.db", "config": QUICK}


@pytest.fixture
async def node(settings):
    async with Node("shop", **settings) as opened:
        yield opened


# -- stores


async def watch(store):
    async with store.watch() as events:
        await anext(events)


WRITES = {
    "put": lambda store, value: store.put("a", value),
    "put_many": lambda store, value: store.put_many({"a": value}),
    "update": lambda store, value: store.update("a", lambda _: value),
}
READS = {
    "get": lambda store, _: store.get("a"),
    "stale": lambda store, _: store.get("a", stale=True),
    "get_many": lambda store, _: store.get_many(["a"]),
    "item": lambda store, _: store.item("a"),
    "items": lambda store, _: anext(store.items()),
    "watch": lambda store, _: watch(store),
}


@pytest.mark.parametrize("write", WRITES)
async def test_a_store_refuses_a_tuple_whose_fields_have_moved(node, write):
    assert await node.store("points", type=list[XY]).get("a") is None
    assert await node.store.names() == []  # a read records nothing
    await WRITES[write](node.store("points", type=list[XY]), [XY(x=1, y=2)])
    async with connect("shop") as client:
        for cluster in node, client:
            for use in (READS | WRITES).values():
                with pytest.raises(ConfigError, match=r"Point\(x, y\).*Point\(y, x\).*'points'"):
                    await use(cluster.store("points", type=list[YX]), [])
        assert await client.store("points", type=list[XY]).get("a") == [XY(x=1, y=2)]
    assert [item async for item in node.store("points").items()] == [("a", [[1, 2]])]


def test_a_blocking_store_records_and_checks_the_order(settings):
    with sync.Node("shop", **settings) as node:
        for _ in range(2):
            node.store("points", type=XY).put("a", XY(x=1, y=2))
        with pytest.raises(ConfigError, match="Point"):
            node.store("points", type=YX).get("a")
        assert node.store("points", type=XY).get("a").x == 1


async def test_a_field_may_be_renamed_or_added_and_its_position_then_counts(node):
    await node.store("points", type=XY).put("a", XY(1, 2))
    later = point("left", "y", "z", defaults=1)
    assert await node.store("points", type=later).update("a", lambda same: same) == (1, 2, 0)
    for moved in point("left", "y", "w", "z", defaults=2), point("y", "left", "z", module="moved"):
        with pytest.raises(ConfigError, match="left, y, z"):
            await node.store("points", type=moved).get("a")


async def test_an_empty_or_converted_store_takes_a_new_order(node):
    await node.store("points", type=XY).put("a", XY(1, 2))
    await node.store("points").delete("a")
    await asyncio.gather(*(node.store("points", type=YX).put(key, YX(y=2, x=1)) for key in "abcdef"))
    async with connect("shop") as client:
        with pytest.raises(ConfigError, match=RECORDS):
            await client.store("points", type=XY).get("a")
        await client.store("points").update("a", lambda parts: parts[::-1])
        await client.store(RECORDS).delete("points")
        assert await client.store("points", type=XY).get("a") == XY(x=1, y=2)


async def test_two_classes_of_one_name_have_their_own_orders(node, monkeypatch):
    screen = point("y", "x", module="screen")
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(Point=XY))
    await node.store("points", type=XY).put("a", XY(1, 2))
    await node.store("points", type=screen).put("b", screen(3, 4))
    monkeypatch.delitem(sys.modules, "shop")
    await node.store("points", type=tuple[XY, screen]).put("c", (XY(1, 2), screen(3, 4)))
    with pytest.raises(ConfigError, match="Point"):
        await node.store("points", type=point("x", "y", module="screen")).get("b")


@message
@dataclass
class Stop:
    at: XY
    then: Stop | None = None


async def test_only_a_tuple_that_no_object_marks_is_recorded(node):
    line = make_dataclass("Line", [("at", XY)])
    await node.store("lines", type=line).put("a", line(XY(1, 2)))
    assert await node.store.names() == [("lines", 3)]
    await node.store("lines", type=Stop).put("a", Stop(XY(1, 2)))
    assert await node.store(RECORDS).get("lines") == {"shop.Point": ["x", "y"]}


@pytest.mark.stored
async def test_a_stored_record_of_a_store_is_read(node):
    await node.store("points").put("a", [1, 2])
    await node.store("clusterkit.tuples.3").put("points", {"shop.Point": ["x", "y"]})
    with pytest.raises(ConfigError, match="Point"):
        await node.store("points", type=YX).get("a")


async def test_a_backup_has_the_order(node, tmp_path):
    await node.store("points", type=XY).put("a", XY(1, 2))
    await node.store.export(tmp_path / "backup")
    async with Node("other", database=f"sqlite:///{tmp_path}/other.db", config=QUICK) as other:
        await other.store.import_(tmp_path / "backup")
        with pytest.raises(ConfigError, match="Point"):
            await other.store("points", type=YX).get("a")


@pytest.mark.simulation(seed=1)
async def test_a_stale_read_of_tuples_needs_no_quorum():
    async with SimCluster(3) as sim:
        await sim["b"].store("points", type=XY).put("a", XY(1, 2))
        await asyncio.sleep(5)
        sim.partition(["a"], ["b", "c"])
        assert await sim["a"].store("points", type=XY).get("a", stale=True) == (1, 2)


async def test_a_failed_write_of_the_record_is_not_taken_for_the_write_of_the_value(node, monkeypatch):
    async def fail_writes(operation, timeout=None, do=node.store.backend.do):
        if operation.kind == "get":
            return await do(operation, timeout)
        error = NoQuorum("no answer", executed="maybe")
        error.request = operation.request
        raise error

    monkeypatch.setattr(node.store.backend, "do", fail_writes)
    with pytest.raises(NoQuorum) as caught:
        await node.store("points", type=XY).put("a", XY(1, 2))
    assert (caught.value.executed, caught.value.request) == ("no", b"")


# -- jobs


def shift_of(kind, **options):
    @job(name="shift", **options)
    async def shift(start: kind, *, steps: list[kind]) -> kind:
        return start._replace(x=start.x + sum(step.x for step in steps))

    return shift


async def test_a_job_follows_the_order_of_its_producer_and_of_its_worker(node):
    async with connect("shop") as client:
        handle = await client.jobs.enqueue(shift_of(XY), XY(x=1, y=2), steps=[XY(x=10, y=20)])
        node.jobs.work(shift_of(YX))
        assert await handle.result() == XY(x=11, y=2)


async def test_a_result_whose_fields_have_moved_and_changed_is_unreadable(node):
    node.jobs.work(shift := shift_of(XY))
    handle = await node.jobs.enqueue(shift, XY(x=1, y=2), steps=[])
    async with connect("shop") as client:
        with pytest.raises(ValueUnreadable, match="x, y"):
            await client.jobs.handle(handle.id, shift_of(point("y", "left"))).result()


@pytest.mark.parametrize("is_annotated", [True, False])
async def test_a_resumed_job_follows_the_order_of_its_stored_steps_and_children(settings, monkeypatch, is_annotated):
    def program(kind):
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(Point=kind))
        shift = shift_of(kind)

        async def locate():
            return kind(x=1, y=2)

        locate.__annotations__ = {"return": kind} if is_annotated else {}

        @job(name="route")
        async def route() -> list[int]:
            run = current_job()
            start = await run.step("locate", locate)
            end = await run.call("shift", shift, XY(x=3, y=3), steps=[XY(x=4, y=4)])
            await run.wait("deploy")
            return [start.x, start.y, end.x, end.y]

        return route, shift

    async with Node("shop", **settings) as node:
        node.jobs.work(*(jobs := program(XY)))
        handle = await node.jobs.enqueue(jobs[0])
        while "deploy" not in [step.name for step in await handle.steps()]:
            await asyncio.sleep(0.01)
    async with Node("shop", **settings) as node:
        node.jobs.work(*program(YX))
        await node.jobs.handle(handle.id).send("deploy", None)
        assert await node.jobs.handle(handle.id).result() == [1, 2, 7, 3]


def test_a_step_without_an_annotation_follows_the_order_of_a_tuple_in_its_message():
    step = Results(lambda: None).pack(Stop(XY(1, 2), None), Step("locate", "step", 1.0))
    step = step._replace(orders=step.orders.replace('"x", "y"', '"y", "x"'))
    assert Results(lambda: None).unpack(step.result, step) == Stop(XY(2, 1), None)


@pytest.mark.stored
def test_a_stored_step_has_the_order_of_its_result():
    def locate() -> YX: ...

    later = {"orders": '{"shop.Point": ["x", "y"]}'}
    step = Step.load("0/locate", [2, "locate", "step", 1.0, "", b"\x92\x01\x02", 0.0, "", "", 0, 0.0, later])
    assert Results(locate).unpack(step.result, step) == YX(x=1, y=2)


type Unresolved = list[Missing]  # noqa: F821


def test_a_job_has_the_order_of_only_the_tuples_that_need_it():
    line = make_dataclass("Line", [("at", XY)])
    assert job_type(shift_of(line | Unresolved)).orders == {}


def test_a_job_follows_the_order_of_a_tuple_in_a_message():
    kind = job_type(shift_of(Stop))
    packed = kind.pack_result(Stop(XY(1, 2), Stop(XY(3, 4))))
    assert kind.unpack_result(packed, {"shop.Point": ["y", "x"]}) == Stop(XY(2, 1), Stop(XY(4, 3)))


@pytest.mark.stored
def test_a_stored_job_keeps_its_order_when_it_is_retried():
    value = [1, "shift", FAILED, b"\x91\x92\x01\x02", b"\x81\xa5steps\x90", 0, 1.0, 0.0, "", 0, 0.0, 0.0, 60.0, 1, 0]
    value += ["", "", 0.0, 0.0, 0.0, 0.0, "", "", "", b'\xc1{"orders":{"shop.Point":["x","y"]}}']
    record = transitions.retry(load(JobRecord, "job/1/", value), 2.0)
    kind = job_type(shift_of(YX, concurrency_key=lambda start, steps: start.x, key_concurrency=1))
    assert kind.unpack_arguments(record.args, record.kwargs, record.orders) == ([YX(x=1, y=2)], {"steps": []})
    assert kind.key_in(record.args, record.kwargs, record.orders) == "1"
