"""The operations of named actors and of actors by key."""

from enum import Enum
from functools import partial

from clusterkit import (
    GenServer,
    IdReused,
)
from tests.integration.values.matrix.cells import done, entered, following, on_a_member, operation, raises
from tests.integration.values.matrix.forms import plain, same, shape


def server(cell):
    return cell.via.ref(cell.app.Server, cell.app.name, on=cell.cluster.host.id)


@operation
async def call_and_proxy(cell):
    same(await done(server(cell).call(cell.app.Server.echo, cell.first)), cell.first)
    same(await done(server(cell).with_(retry=1).proxy.echo(value=cell.second)), cell.second)
    same(await done(server(cell).call(cell.app.Server.many, cell.first, other=cell.second)), [cell.first, cell.second])


@operation
async def call_concurrent_defer_reply_event(cell):
    for method in (cell.app.Server.concurrent, cell.app.Server.deferred, cell.app.Server.replied, "event"):
        same(await done(server(cell).call(method, cell.second)), cell.second)


@operation
async def call_untyped(cell):
    same(await done(cell.via.ref(GenServer, cell.app.name, on=cell.cluster.host.id).call("second")), plain(cell.second))


@operation
async def cast_and_try_cast(cell):
    for send, value in ((server(cell).cast, cell.first), (server(cell).try_cast, cell.second)):
        await done(send(cell.app.Server.note, cell.key, value))
        same(await done(server(cell).proxy.seen(cell.key)), shape(value))


async def streamed(cell, stream):
    async with entered(stream) as items:
        same([await following(items), await following(items)], [cell.second, cell.first])


@operation
async def stream(cell):
    await streamed(cell, server(cell).stream(cell.app.Server.twice, cell.second))


@on_a_member
async def multicall_abcast(cell):
    same(
        [
            *(
                await cell.via.multicall([cell.cluster.host.id], cell.app.name, cell.app.Server.echo, cell.second)
            ).ok.values()
        ],
        [cell.second],
    )
    await cell.via.abcast([cell.cluster.host.id], cell.app.name, cell.app.Server.note, cell.key, cell.second)
    same(await server(cell).proxy.seen(cell.key), shape(cell.second))


@on_a_member
async def own_node(cell):
    cell.via = cell.cluster.host
    assert await server(cell).proxy.echo(cell.second) is not cell.second or isinstance(cell.second, int | Enum), (
        "not copied"
    )
    for check in (call_and_proxy, call_concurrent_defer_reply_event, cast_and_try_cast, stream, multicall_abcast):
        await check(cell)


@on_a_member
async def pool(cell):
    servers = cell.via.services.pool(cell.app.Server, str(cell.cluster.apps.index(cell.app)))
    same(await servers.call(cell.app.Server.echo, cell.first), cell.first)
    same(await servers.with_(repeat=1).proxy.echo(value=cell.second), cell.second)
    async with servers.acquire() as ref:
        await streamed(cell, ref.stream(cell.app.Server.twice, cell.second))


@operation(ways=["member", "blocking"])
async def start_on(cell):
    factory = partial(cell.app.Started, cell.first, cell.second, named=cell.first)
    started = await done(cell.via.start_on("host", factory))
    same(await done(started.proxy.given()), [cell.first, cell.second, cell.first])
    await done(cell.via.stop(started))


def keyed(cell):
    return cell.app.actors(cell.via)


async def reloaded(cell, value, history):
    await done(keyed(cell).kill(cell.key))
    same(await done(keyed(cell)[cell.key].state()), shape([value, history]))


@operation
async def keyed_cast_stream(cell):
    await done(keyed(cell)[cell.key].note(cell.key, cell.second))
    same(await done(keyed(cell)[cell.key].seen(cell.key)), shape(cell.second))
    await streamed(cell, keyed(cell).stream(cell.key, cell.app.Keyed.twice, cell.second))


@operation
async def keyed_saved_fields(cell):
    same(await done(keyed(cell)[cell.key].keep(cell.second, early=True)), cell.second)
    same(await done(keyed(cell)[cell.key].keep(cell.first)), cell.first)
    await reloaded(cell, cell.first, [cell.second, cell.first])
    await done(keyed(cell)[cell.key].change())
    await reloaded(cell, cell.second, [cell.second, cell.first])


@on_a_member
async def keyed_alarm(cell):
    """An alarm has no arguments, but it reads and saves fields."""
    await keyed(cell)[cell.key].keep(cell.first)
    await keyed(cell)[cell.key].wind()
    await cell.until(keyed(cell)[cell.key].rung)
    await reloaded(cell, cell.second, [cell.first])


@operation
async def keyed_idempotent_repeats(cell):
    actors = keyed(cell)
    same(await done(actors.idempotent()[cell.key].keep(cell.first)), cell.first)
    same(answer := await done(actors.idempotent("id")[cell.key].keep(cell.second)), cell.second)
    same(await done(actors.idempotent("id")[cell.key].keep(answer)), cell.second)  # an equal value that has travelled
    await reloaded(cell, cell.second, [cell.first, cell.second])
    same(await done(actors.idempotent("id")[cell.key].keep(cell.second)), cell.second)
    await raises(IdReused, lambda: actors.idempotent("id")[cell.key].keep(cell.first))
    for value in (cell.second, cell.first):
        same(await done(actors.idempotent("loose", compare=False)[cell.key].keep(value)), cell.second)
