"""What is written before a backup, and read in the cluster that has imported it."""

from tests.integration.values.matrix.cells import TIMEOUT, done
from tests.integration.values.matrix.forms import same, shape


async def before_the_export(cell):
    await done(cell.via.store(cell.app.name, type=cell.app.kind).put(cell.way, cell.second))
    await done(cell.app.actors(cell.via).idempotent("kept")[cell.way].keep(cell.second))
    handle = await done(
        cell.via.jobs.enqueue(cell.app.jobs["plain"], cell.second, id=f"{cell.app.name}-{cell.way}", delay=600)
    )
    await done(handle.cancel())


async def after_the_import(cell):
    store, actors = cell.via.store(cell.app.name, type=cell.app.kind), cell.app.actors(cell.via)
    item = await done(store.item(cell.way))
    same(item.value, cell.second)
    await done(store.put(cell.way, cell.first, version=item.version))
    assert await done(actors[cell.way].state()) == shape([cell.second, [cell.second]])
    same(await done(actors.idempotent("kept", compare=False)[cell.way].keep(cell.first)), cell.second)
    handle = cell.via.jobs.handle(f"{cell.app.name}-{cell.way}", cell.app.jobs["plain"])
    await done(handle.retry())
    same(await done(handle.result(TIMEOUT)), cell.second)
