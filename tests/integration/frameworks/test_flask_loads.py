"""The session of a load, in a group that was created inside an application context."""

from contextlib import ExitStack
from unittest.mock import MagicMock

import pytest
from flask import Flask, g
from flask.globals import app_ctx
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import insert
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from clusterkit import CacheGroup, LoadFailed, Node, register_type

db = SQLAlchemy()


class Player(db.Model):
    name = db.Column(db.String, primary_key=True)


@pytest.fixture
async def node():
    async with Node("game") as node:
        yield node


@pytest.fixture
def app(request, tmp_path):
    app = Flask("game")
    app.config["SQLALCHEMY_DATABASE_URI"] = getattr(request, "param", f"sqlite:///{tmp_path}/game.db")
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


async def count_later(key):
    return count(key)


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
async def test_loads_share_g_and_end_nothing_but_their_own_session(node, app):
    def load(key):
        g.loads += count(key)
        return g.loads * int(key)

    ended = []
    app.teardown_appcontext(ended.append)
    with app.app_context():
        g.loads = 0
        group = CacheGroup(node, "labels", load)
        assert await group.get("2") == 2
        with pytest.raises(LoadFailed):
            await group.get("two")
        assert (g.loads, ended, db.engine.pool.checkedout()) == (2, [], 0)


@pytest.mark.parametrize("app", ["sqlite://"], indirect=True)
async def test_a_load_does_not_roll_back_its_view_on_sqlite_in_memory(node, app):
    with app.app_context():
        db.session.add(Player(name="bob"))
        db.session.flush()
        await CacheGroup(node, "counts", count).get("all")
        db.session.commit()
        assert Player.query.count() == 2


@pytest.mark.parametrize(
    ("name", "loader", "warnings"),
    [("plain", count, 0), ("async", count_later, 1), ("wrapped", lambda key: count_later(key.lower()), 1)],
)
async def test_a_loader_that_shares_the_session_gets_one_warning(node, app, caplog, name, loader, warnings):
    CacheGroup(node, "outside", loader)
    with app.app_context():
        assert await CacheGroup(node, name, loader).get_many(["a", "b"]) == {"a": 1, "b": 1}
    assert caplog.text.count("its loader is async") == warnings


async def test_an_application_without_the_extension_keeps_its_transaction_and_gets_no_warning(node, app, caplog):
    async def load_later(key):
        return key

    with app.app_context():
        session = Session(db.engine)
    plain = Flask("plain")
    plain.teardown_appcontext(lambda _: session.close())
    with plain.app_context():
        session.add(Player(name="bob"))
        await CacheGroup(node, "upper", str.upper).get("a")
        await CacheGroup(node, "later", load_later).get("a")
        session.commit()
        assert session.query(Player).count() == 2
    assert "its loader is async" not in caplog.text


async def test_loads_open_nothing_else_that_the_program_keeps_for_each_context(node, app):
    with app.app_context():
        replica = scoped_session(sessionmaker(db.engine), scopefunc=app_ctx._get_current_object)
        group = CacheGroup(node, "counts", lambda _: replica.query(Player).count())
        assert [await group.get(key) for key in "abc"] == [1, 1, 1]
        replica.remove()
        assert db.engine.pool.checkedout() == 0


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
