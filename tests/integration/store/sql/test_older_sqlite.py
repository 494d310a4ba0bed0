"""SQLite libraries with lower limits or fewer features than ours, and which errors mean damage."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from clusterkit import StoreError, job
from clusterkit.core.disk.parameters import execute
from clusterkit.core.disk.sqlite import FileErrors
from clusterkit.services.store.sql import dialect
from clusterkit.services.store.sql.sqlite_statements import _translate, run_shared


@pytest.fixture
def sqlite(make_storage):
    return make_storage("sqlite")


@pytest.fixture
def pretend_version(monkeypatch):
    def pretend(*version):
        monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
        monkeypatch.setattr(sqlite3, "sqlite_version", ".".join(map(str, version)))
        _translate.cache_clear()

    yield pretend
    _translate.cache_clear()


@pytest.fixture
def few_parameters(monkeypatch):
    def connect(*arguments, plain=sqlite3.connect, **options):
        db = plain(*arguments, **options)
        db.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 120)
        return db

    monkeypatch.setattr(sqlite3, "connect", connect)


@pytest.mark.usefixtures("few_parameters")
@pytest.mark.parametrize("count", [120, 121, 240, 241, 700])
def test_surplus_parameters_keep_their_places_and_types(count):
    values = [[number / 3, number, b"%d" % number, None, str(number), b""][number % 6] for number in range(count)]
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        for given in (values, values[::-1]):
            found = execute(db, f"VALUES {', '.join(['(?)'] * count)}", given).fetchall()
            assert repr([value for (value,) in found]) == repr(given)


@pytest.mark.slow
@pytest.mark.usefixtures("few_parameters")
async def test_batches_of_any_size_fit_the_limit_on_parameters(sqlite):
    @job
    async def double(number: int) -> int:
        return 2 * number

    one, other = await sqlite.start(2)
    prices = {f"item-{number}": number for number in range(450)}
    await one.store("prices").put_many(prices)
    await asyncio.gather(*(node.store("prices").increment(key) for key in prices for node in (one, other)))
    assert await other.store("prices").get_many(prices) == {key: price + 2 for key, price in prices.items()}
    handles = await one.jobs.enqueue_many(double, [(number,) for number in range(300)])
    other.jobs.work(double, concurrency=200)
    assert [await handle.result(60) for handle in handles] == list(range(0, 600, 2))


async def test_a_library_without_upsert_is_refused_before_a_file_is_created(sqlite, pretend_version):
    pretend_version(3, 23, 1)
    with pytest.raises(StoreError, match=r"3\.24\.0.*3\.23\.1") as refused:
        await sqlite.start()
    assert (refused.value.reason, list(sqlite.folder.iterdir())) == ("unusable", [])
    pretend_version(3, 24, 0)
    await sqlite.start()


async def test_pages_are_the_same_without_window_functions(sqlite, pretend_version):
    [node] = await sqlite.start()
    await node.store("s").put_many({f"{number:02}": bytes(number * 9_000) for number in range(40)})
    keys = dialect.key_range("s\0")
    with closing(sqlite3.connect(sqlite.folder / "shop.db")) as db:
        db.execute("BEGIN")

        def read():
            return [
                run_shared(db, *query).fetchall() for query in ((dialect.PAGE, keys), (dialect.CHANGES, (0, *keys)))
            ]

        expected = read()
        assert all(2 < len(rows) < 40 for rows in expected)
        pretend_version(3, 24, 0)
        statements = []
        db.set_trace_callback(statements.append)
        assert read() == expected
        assert not any(" OVER " in statement for statement in statements)


async def test_a_statement_that_sqlite_refuses_does_not_call_the_file_damaged(sqlite):
    [node] = await sqlite.start()
    with closing(sqlite3.connect(sqlite.folder / "shop.db", isolation_level=None)) as db:
        db.execute("CREATE TRIGGER other AFTER INSERT ON clusterkit_change BEGIN SELECT missing(); END")
    with pytest.raises(StoreError, match="missing") as refused:
        await node.store("s").put("key", 1)
    assert refused.value.reason == "unusable"
    assert not any(word in str(refused.value) for word in ("damaged", "backup"))


def test_only_two_codes_of_sqlite_mean_damage(tmp_path):
    def is_damage(code):
        error = sqlite3.DatabaseError("failed")
        if code:
            error.sqlite_errorcode = code
        return FileErrors(raises=StoreError).translate(tmp_path, error).reason == "damaged"

    assert list(filter(is_damage, range(29))) == [sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB]
    assert is_damage(sqlite3.SQLITE_CORRUPT_INDEX)
