"""`LocalStore` through its public API."""

import asyncio
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from clusterkit.errors import ConfigError, Conflict, MessageTooLarge, StoreError, UsageError
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Synced
from clusterkit.services.store.file import StoreFile
from clusterkit.services.store.local import LocalStore
from clusterkit.services.store.table import Item

HUNG = 240.0  # seconds: a busy disk takes several for each write


@pytest.fixture(params=["file", "memory"])
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path | None:
    return tmp_path / "carts.sqlite" if request.param == "file" else None


async def test_values_are_read_as_they_were_written(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        assert await carts.get("ada") is None
        assert await carts.get("ada", default={}) == {}
        version = await carts.put("ada", {"pears": [2]})
        cart = await carts.get("ada")
        cart["pears"].append(3)  # a copy of its own
        assert await carts.item("ada") == Item({"pears": [2]}, version)
        await carts.delete("ada")
        await carts.delete("ada")
        assert await carts.item("ada") == Item(None, "", exists=False)


async def test_versioned_write_succeeds_only_for_the_current_version(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        missing = await carts.item("ada")
        version = await carts.put("ada", 1, version=missing.version)
        results = await asyncio.gather(
            *(carts.put("ada", number, version=version) for number in range(5)), return_exceptions=True
        )
        assert [type(each) for each in results] == [str, *[Conflict] * 4]
        last = results[-1]
        assert isinstance(last, Conflict)
        assert last.current == await carts.item("ada")
        assert last.current.version == results[0]
        with pytest.raises(Conflict):
            await carts.delete("ada", version=version)
        await carts.delete("ada", version=last.current.version)


async def test_concurrent_updates_are_not_lost(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        results = await asyncio.gather(*(carts.update("n", lambda value: (value or 0) + 1) for _ in range(200)))
        assert sorted(results) == list(range(1, 201))
        assert await carts.get("n") == 200


async def test_update_runs_in_the_callers_context_and_propagates_errors(path: Path | None) -> None:
    user = ContextVar("user", default="nobody")
    async with LocalStore(path) as carts:
        user.set("ada")
        assert await carts.update("user", lambda _: user.get()) == "ada"
        for error in (KeyError("pears"), StopIteration("end")):

            def fail(_: Any, error: Exception = error) -> None:
                raise error

            with pytest.raises((type(error), RuntimeError)):  # a coroutine cannot raise StopIteration
                await carts.update("user", fail)
        assert await carts.get("user") == "ada"


async def test_items_come_in_order_while_others_write(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        await asyncio.gather(*(carts.put(f"a{number:03}", number) for number in range(250)), carts.put("b", 0))
        seen = []
        async for key, value in carts.items(prefix="a"):
            assert key == f"a{value:03}"
            seen.append(value)
            if value == 100:
                await carts.delete("a101")
        assert seen == [number for number in range(250) if number != 101]
        assert [item async for item in carts.items("c")] == []


async def test_watch_yields_the_initial_state_and_then_each_change(path: Path | None) -> None:
    async with asyncio.timeout(HUNG), LocalStore(path) as carts:
        version = await carts.put("ada", 1)
        async with carts.watch("a") as changes:
            assert [await anext(changes), await anext(changes)] == [KeyPut("ada", 1, version), Synced()]
            for value in range(3):
                version = await carts.put("ada", value)
                await carts.put("bob", value)
                assert await anext(changes) == KeyPut("ada", value, version)
            await carts.delete("ada")
            assert await anext(changes) == KeyDeleted("ada")
            with pytest.raises(UsageError, match="entered before"):
                await changes.__aenter__()
        with pytest.raises(UsageError, match="begins with"):
            await anext(carts.watch())


async def test_a_slow_reader_gets_the_last_values(path: Path | None) -> None:
    async with asyncio.timeout(HUNG), LocalStore(path) as carts, carts.watch() as changes:
        assert await anext(changes) == Synced()
        for first in range(0, 5_000, 500):
            await asyncio.gather(*(carts.put(f"k{n % 7}", n) for n in range(first, first + 500)))
        view = {}
        for count in range(1, 8):
            change = await anext(changes)
            assert isinstance(change, KeyPut)
            view[change.key] = change.value
            assert len(view) == count
        assert view == {f"k{n % 7}": n for n in range(4_993, 5_000)}


async def test_close_finishes_pending_writes_and_ends_watches(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        changes = await carts.watch().__aenter__()
        last = asyncio.gather(*(carts.put("ada", number) for number in range(10)))
        await asyncio.sleep(0)
        await carts.aclose()
        assert len(await last) == 10  # pending writes complete
    async with asyncio.timeout(HUNG):
        assert len([change async for change in changes]) == 2  # the value and `Synced`
    await carts.aclose()
    with pytest.raises(UsageError, match="is closed"):
        await carts.get("ada")
    with pytest.raises(UsageError, match="create a new one"):
        await carts.__aenter__()


async def test_invalid_arguments_and_unopened_store_raise_errors(path: Path | None) -> None:
    with pytest.raises(UsageError, match="open the store first"):
        await LocalStore(path).get("ada")
    async with LocalStore(path) as carts:
        for wrong in (
            lambda: carts.put("", 1),
            lambda: carts.put("a", 1, ttl=0),
            lambda: carts.get(1),  # type: ignore[arg-type]
            lambda: carts.delete("a", version=1),  # type: ignore[arg-type]
        ):
            with pytest.raises(ConfigError):
                await wrong()
        with pytest.raises(ConfigError):
            carts.items(1)  # type: ignore[arg-type]
        with pytest.raises(ConfigError):
            carts.watch(1)  # type: ignore[arg-type]

        async def later(_: Any) -> None:
            """An async function, which `update` must refuse."""

        with pytest.raises(UsageError, match="a plain function, not an async one"):
            await carts.update("a", later)
        with pytest.raises(MessageTooLarge):
            await carts.put("a", bytes(1 << 20))


async def test_cancelled_write_does_not_block_later_writes(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await carts.put("ada", 1)
        await carts.put("bob", 2)
        assert await carts.get("bob") == 2


@pytest.mark.simulation
async def test_values_expire_after_their_ttl() -> None:
    async with LocalStore() as carts, carts.watch() as changes:
        assert await anext(changes) == Synced()
        await carts.put("ada", 1, ttl=100)
        await carts.put("bob", 1, ttl=200)
        await asyncio.sleep(50)
        assert (await carts.item("ada")).ttl == pytest.approx(50, abs=0.01)
        await carts.update("bob", lambda value: value + 1)
        await asyncio.sleep(49)
        assert await carts.get("ada") == 1
        await asyncio.sleep(2)
        assert await carts.get("ada") is None
        await asyncio.sleep(100)
        assert [key async for key, _ in carts.items()] == []
        assert [type(await anext(changes)) for _ in range(4)] == [KeyPut, KeyPut, KeyPut, KeyDeleted]
        assert await anext(changes) == KeyDeleted("bob", expired=True)


async def test_a_ttl_counts_only_while_the_store_is_open(tmp_path: Path) -> None:
    path = tmp_path / "carts.sqlite"
    async with LocalStore(path) as carts:
        await carts.put("ada", 1, ttl=1_000)
        left = (await carts.item("ada")).ttl
    for _ in range(2):
        async with LocalStore(path) as carts:
            item = await carts.item("ada")
            assert item.ttl is not None
            assert left is not None
            assert 0 < item.ttl <= left
            left = item.ttl
    file = StoreFile.open(path)  # as if it had been open for so long
    file.write({}, file.revision, file.clock + 1_000)
    file.close()
    async with asyncio.timeout(HUNG), LocalStore(path) as carts, carts.watch() as changes:
        while await anext(changes) != KeyDeleted("ada", expired=True):
            pass


async def test_writes_succeed_again_after_a_full_disk(tmp_path: Path) -> None:
    async with LocalStore(tmp_path / "carts.sqlite") as carts:
        await carts.put("ada", 1)
        assert carts._file is not None
        pages = carts._file._database._file.value("PRAGMA page_count")
        carts._file._database._db.execute(f"PRAGMA max_page_count = {pages}")
        results = await asyncio.gather(
            carts.put("ada", bytes(1 << 19)), carts.update("ada", lambda value: value + b"1"), return_exceptions=True
        )
        assert [isinstance(each, StoreError) and each.reason for each in results] == ["full", "full"]
        assert await carts.get("ada") == 1
        carts._file._database._db.execute("PRAGMA max_page_count = 100000")
        assert await carts.update("ada", lambda value: value + 1) == 2


async def test_failed_store_refuses_all_operations_until_reopened(tmp_path: Path) -> None:
    path = tmp_path / "carts.sqlite"
    async with asyncio.timeout(HUNG), LocalStore(path) as carts, carts.watch() as changes:
        await carts.put("ada", 1)
        assert carts._file is not None
        carts._file._database._db.execute("PRAGMA query_only = ON")  # sqlite reports a read-only file
        with pytest.raises(StoreError, match="check the disk") as caught:
            await carts.put("ada", 2)
        assert caught.value.executed == "maybe"
        with pytest.raises(StoreError) as caught:
            await carts.put("ada", 3)
        assert caught.value.executed == "no"
        with pytest.raises(StoreError):
            await carts.get("ada")
        assert [await anext(changes), await anext(changes)][1] == Synced()
        with pytest.raises(StoreError):
            await anext(changes)
    async with LocalStore(path) as carts:
        assert await carts.get("ada") == 1


async def test_get_now_works_on_any_store_and_put_now_only_in_memory(path: Path | None) -> None:
    async with LocalStore(path) as carts:
        await carts.put("ada", 1, ttl=1000)
        assert carts.get_now("ada") == 1
        assert carts.get_now("bob", "none") == "none"
        if not carts.is_in_memory:
            with pytest.raises(UsageError, match="has to wait for the disk"):
                carts.put_now("ada", 2)
            return
        async with carts.watch() as changes:
            assert [type(await anext(changes)) for _ in range(2)] == [KeyPut, Synced]
            carts.put_now("ada", 2)
            carts.put_now("bob", 3)
            item = await carts.item("ada")
            assert item == Item(2, item.version)  # without a ttl it stays
            assert await anext(changes) == KeyPut("ada", 2, item.version)
            assert await anext(changes) == KeyPut("bob", 3, (await carts.item("bob")).version)
        with pytest.raises(ConfigError):
            carts.put_now("", 1)
    with pytest.raises(UsageError, match="is closed"):
        carts.get_now("ada")
