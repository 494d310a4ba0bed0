"""A real child whose handlers compute on its event loop still serves its sockets."""

import asyncio

from tests.integration.node.children.computing_app import Model, serve


async def model_of(node, **options):
    children = await node.start_processes(serve, 1, **options)
    return node.ref(Model, "model", on=children.nodes[0])


async def test_a_backlog_of_short_handlers_is_no_stall(node):
    model = await model_of(node, stall_timeout=4)
    assert await asyncio.gather(*(model.call(Model.predict, 0.05) for _ in range(140))) == [0] * 140


async def test_few_small_calls_pass_a_large_one(node):
    model = await model_of(node)
    passed = []

    async def keep_asking():
        while True:
            passed.append(await model.call(Model.predict, 0.3))

    asking = asyncio.create_task(keep_asking())
    assert await model.call(Model.predict, 0, bytes(50 << 20)) == 50 << 20
    assert not asking.done()
    asking.cancel()
    assert len(passed) < 25  # one for each MiB, if the message moved only between two handlers


async def test_a_subscriber_begins_during_a_computation_and_gets_its_result(node):
    model = await model_of(node)
    report = asyncio.create_task(model.call(Model.report, 3))
    await asyncio.sleep(0.3)
    async with node.topic("results", history=1).subscribe() as results:
        assert not report.done()
        assert (await anext(results)).value == "done"
    await report
