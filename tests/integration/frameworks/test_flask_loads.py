"""The application context of a load, in a group that was created inside another."""

import pytest
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy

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
async def test_teardown_functions_get_the_error_and_only_the_values_of_the_load(node, app):
    def load(key):
        g.own = key
        return g.tenant * int(key)

    seen = []
    app.teardown_appcontext(lambda error: seen.append((list(g), type(error))))
    with app.app_context():
        g.tenant = "x"
        group = CacheGroup(node, "labels", load)
        assert await group.get("2") == "xx"
        with pytest.raises(LoadFailed):
            await group.get("two")
        assert seen == [(["own"], type(None)), (["own"], ValueError)]
        assert list(g) == ["tenant"]


async def test_a_teardown_function_that_needs_a_request_fails_no_load_and_keeps_no_connection(node, app, caplog):
    app.teardown_appcontext(lambda _: g.began)
    with app.app_context():
        g.began = 1
        assert await CacheGroup(node, "counts", count).get_many(["a", "b"]) == {"a": 1, "b": 1}
        assert db.engine.pool.checkedout() == 0
    assert caplog.text.count("a teardown function of Flask failed") == 1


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


async def test_a_teardown_function_commits_the_changes_of_a_load(node, app):
    app.teardown_appcontext(lambda _: db.session.commit())
    with app.app_context():
        await CacheGroup(node, "players", lambda name: db.session.add(Player(name=name))).get("bob")
        assert Player.query.count() == 2
