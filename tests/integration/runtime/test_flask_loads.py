"""The context and the session of a load, in a group that was created inside an application context."""

import asyncio
import gc
from contextlib import ExitStack
from unittest.mock import MagicMock

import pytest
from flask import Flask, current_app, g, has_request_context
from flask.globals import app_ctx
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import event, insert, update
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import clusterkit.sync
from clusterkit import CacheGroup, LoadFailed, Node, register_type
from clusterkit.runtime.frameworks import _follow_sessions

db = SQLAlchemy()


class Player(db.Model):
    name = db.Column(db.String, primary_key=True)
    score = db.Column(db.Integer, default=0)


@pytest.fixture
async def node():
    async with Node("game") as node:
        yield node


@pytest.fixture
def app(request, tmp_path):
    app = Flask("game")
    app.config["SQLALCHEMY_DATABASE_URI"] = getattr(request, "param", "sqlite:///{}/game.db").format(tmp_path)
    db.init_app(app)
    with app.app_context():
        db.create_all()
        db.session.add(Player(name="ada"))
        db.session.commit()
        engine = db.engine
    yield app
    engine.dispose()


def count(_):
    return Player.query.count()


def as_async(load):
    async def load_later(key):
        await asyncio.sleep(0)
        return load(key)

    return load_later


LOADERS = pytest.mark.parametrize(
    "kind",
    [lambda load: load, as_async, lambda load: lambda key: as_async(load)(key.lower())],
    ids=["plain", "async", "wrapped"],
)


@pytest.mark.quick
async def test_a_row_is_packed_while_it_can_still_load_its_fields(node, app):
    def create(name):
        db.session.add(player := Player(name=name))
        db.session.commit()  # the next use of a field loads it again
        return player

    register_type(Player, pack=lambda player: player.name, unpack=lambda name: Player(name=name))
    with app.app_context():
        players = CacheGroup(node, "players", create, type=Player)
    assert (await players.get("bob")).name == "bob"


@pytest.mark.quick
@LOADERS
async def test_each_load_has_a_new_context_that_is_torn_down(node, app, kind):
    def load(key):
        seen = [current_app.name, has_request_context(), list(g)]
        g.count = count(key)
        return seen * int(key)

    ended = []
    app.teardown_appcontext(lambda error: ended.append(type(error)))
    with app.test_request_context():
        g.tenant = "ada"
        group = CacheGroup(node, "labels", kind(load))
        with pytest.raises(LoadFailed):
            await group.get("two")
        assert await group.get("1") == ["game", False, []]
        assert (list(g), ValueError in ended, db.engine.pool.checkedout()) == (["tenant"], True, 0)


def test_a_blocking_node_that_a_request_opens_gives_loads_nothing_of_it(app, tmp_path, monkeypatch):
    def read(member):
        return CacheGroup(member, "seen", lambda key: [has_request_context(), list(g), count(key)]).get("a")

    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    with app.test_request_context():
        g.tenant = "ada"
        with clusterkit.sync.Node("flask-loads") as node:
            assert node.run(read) == [False, [], 1]


async def test_a_failing_teardown_function_is_logged_and_leaks_no_connection(node, app, caplog):
    app.teardown_appcontext(lambda _: g.connection)
    with app.app_context():
        g.connection = None
        assert await CacheGroup(node, "torn", lambda key: g.setdefault("count", count(key))).get("a") == 1
        assert (db.engine.pool.checkedout(), "AttributeError" in caplog.text) == (0, True)


@LOADERS
@pytest.mark.parametrize("app", ["sqlite://", "sqlite:///{}/game.db"], indirect=True)
async def test_a_load_gets_no_old_row_from_an_earlier_load(node, app, kind):
    def load(_):
        held.append(db.session.scalars(db.select(Player)).one())
        return held[-1].score

    held = []
    with app.app_context():
        group = CacheGroup(node, "scores", kind(load))
        assert await group.get("a") == 0
        db.session.execute(update(Player).values(score=1))
        db.session.commit()
        assert await group.get("b") == 1


@pytest.mark.parametrize("options", [{}, {"isolation_level": "SERIALIZABLE"}])
async def test_async_loads_have_their_own_sessions_and_never_wait_for_each_others_connections(
    node, app, monkeypatch, options
):
    async def load(key):
        db.session.connection(execution_options=options)
        sessions.add(db.session())
        await all_have_begun.wait()
        return count(key)

    sessions, all_have_begun = set(), asyncio.Barrier(30)  # twice the size of the pool
    with app.app_context():
        monkeypatch.setattr(db.engine.pool, "_timeout", 0.01)
        found = await CacheGroup(node, "counts", load).get_many(map(str, range(30)))
        assert (list(found.values()), len(sessions), db.engine.pool.checkedout()) == ([1] * 30, 30, 0)


@pytest.mark.parametrize("app", ["sqlite://"], indirect=True)
async def test_a_load_does_not_roll_back_its_view_on_sqlite_in_memory(node, app):
    with app.app_context():
        db.session.add(Player(name="bob"))
        db.session.flush()
        await CacheGroup(node, "counts", count).get("all")
        gc.collect()
        db.session.commit()
        assert Player.query.count() == 2


@LOADERS
async def test_a_teardown_function_closes_the_programs_own_scoped_session(node, app, kind):
    app.teardown_appcontext(lambda _: replica.remove())
    with app.app_context():
        replica = scoped_session(sessionmaker(db.engine), scopefunc=app_ctx._get_current_object)
        group = CacheGroup(node, "counts", kind(lambda _: replica.query(Player).count()))
        assert [await group.get(key) for key in "abc"] == [1, 1, 1]
        assert db.engine.pool.checkedout() == 0


@LOADERS
@pytest.mark.parametrize("load", [len, count], ids=["no query", "db.session"])
async def test_a_load_that_leaves_nothing_to_release_spares_a_session_of_the_whole_process(node, app, kind, load):
    app.teardown_appcontext(lambda _: shared.close())
    with app.app_context(), Session(db.engine) as shared:
        shared.execute(insert(Player).values(name="bob"))
        assert await CacheGroup(node, "rates", kind(load)).get("a") == 1
        shared.commit()
        assert Player.query.count() == 2


async def test_the_first_load_does_not_disturb_a_view_that_is_beginning_its_transaction(node, app):
    class TenantSession(Session):
        pass

    def set_tenant(*_):
        asyncio.run_coroutine_threadsafe(rates.get("a"), loop).result(30)  # the load runs during this round trip

    def view():
        with TenantSession(engine) as session:
            return session.query(Player).count()

    _follow_sessions.cache_clear()
    event.listen(TenantSession, "after_begin", set_tenant)
    with app.app_context():
        rates, engine, loop = CacheGroup(node, "rates", len), db.engine, asyncio.get_running_loop()
    assert await asyncio.to_thread(view) == 1


async def test_a_view_a_load_and_a_context_within_it_each_keep_their_session(node, app):
    def load(key):
        db.session.add(Player(name=key))
        with app.app_context():
            assert not db.session.new
        return [player.name for player in db.session.new]

    with app.app_context():
        db.session.add(bob := Player(name="bob"))
        group = CacheGroup(node, "pending", load)
        assert [await group.get(key) for key in "ab"] == [["a"], ["b"]]
        assert list(db.session.new) == [bob]


async def test_the_session_of_a_test_fixture_stays_open(node, app, monkeypatch):
    with app.app_context(), Session(db.engine) as session:
        monkeypatch.setattr(db, "session", scoped_session(lambda: session))
        session.add(Player(name="bob"))
        group = CacheGroup(node, "counts", count)
        assert [await group.get(key) for key in "ab"] == [2, 2]


async def test_a_mock_can_replace_the_session(node, app, monkeypatch):
    monkeypatch.setattr(db, "session", MagicMock(spec=scoped_session))
    with app.app_context():
        assert await CacheGroup(node, "upper", str.upper).get("a") == "A"


@pytest.mark.parametrize(
    ("steps", "warnings"), [("", 1), ("flush", 1), ("commit connection", 0), ("flush rollback", 0)]
)
async def test_a_loader_that_leaves_changes_uncommitted_gets_one_warning(node, app, caplog, steps, warnings):
    def create(name):
        db.session.add(Player(name=name))
        for step in steps.split():
            getattr(db.session, step)()

    with app.app_context():
        await CacheGroup(node, "-".join(["new", *steps.split()]), create).get_many(["a", "b"])
    assert caplog.text.count("without committing") == warnings


@pytest.mark.parametrize(("steps", "warnings"), [("", 1), ("commit connection", 0), ("rollback", 0)])
async def test_an_uncommitted_statement_gets_that_warning_too(node, app, caplog, steps, warnings):
    def create(name):
        db.session.execute(insert(Player).values(name=name))
        for step in steps.split():
            getattr(db.session, step)()

    with app.app_context():
        await CacheGroup(node, "-".join(["insert", *steps.split()]), create).get("a")
    assert caplog.text.count("without committing") == warnings


@pytest.mark.parametrize("is_automatic", [True, False])
async def test_a_write_that_the_connection_has_committed_gets_no_warning(node, app, caplog, is_automatic):
    def create(name):
        connection = db.session.connection(execution_options={"isolation_level": "AUTOCOMMIT"} if is_automatic else {})
        connection.execute(insert(Player).values(name=name))
        if not is_automatic:
            connection.commit()

    with app.app_context():
        await CacheGroup(node, f"saved-{is_automatic}", create).get("a")
        assert (count(""), "without committing" in caplog.text) == (2, False)


@pytest.mark.parametrize("is_full", [True, False])
async def test_a_load_that_waits_for_a_full_pool_gets_a_warning(node, app, caplog, monkeypatch, is_full):
    monkeypatch.setattr("clusterkit.runtime.frameworks._STARVED", -1.0)  # every load has waited too long
    with app.app_context(), ExitStack() as held:
        for _ in range(14):
            held.enter_context(db.engine.connect())
        if not is_full:
            held.close()
        assert await CacheGroup(node, f"pool-{is_full}", count).get("a") == 1
    assert ("pool is full" in caplog.text) == is_full


@pytest.mark.parametrize(("name", "warnings"), [("ada", 0), ("bob", 1)])
async def test_only_the_assignment_of_another_value_counts_as_a_change(node, app, caplog, name, warnings):
    def rename(key):
        Player.query.one().name = key
        return count(key)

    with app.app_context():
        await CacheGroup(node, f"rename-{name}", rename).get(name)
    assert caplog.text.count("without committing") == warnings
