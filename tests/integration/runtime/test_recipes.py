"""The guides' Flask and Django programs in real web servers, on a PostgreSQL that restarts."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from tests.support.pages import PAGES, ROOT, blocks_of
from tests.support.postgres import database_name, run_postgres

FLASK = """
import gc, os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

app = Flask("game")
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["URL"].replace("postgresql:", "postgresql+psycopg:")
db = SQLAlchemy(app)

class Player(db.Model):
    __tablename__ = "game_player"
    name = db.Column(db.String, primary_key=True)
    score = db.Column(db.Integer)

# A session returns an old row for as long as its object lives. Relationships keep it alive like this.
db.event.listen(Player, "load", lambda player, _: setattr(player, "itself", player))
gc.disable()
"""
MODELS = """
from django.db import models

class Player(models.Model):
    name = models.TextField(primary_key=True)
    score = models.IntegerField()
"""
DJANGO = """
import os
from functools import cache
from urllib.parse import urlsplit
from uuid import uuid4

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

url = urlsplit(os.environ["URL"])
database = dict(NAME=url.path[1:], USER=url.username, PASSWORD=url.password, HOST=url.hostname, PORT=url.port)
database.update(ENGINE="django.db.backends.postgresql", OPTIONS=OPTIONS)
settings.configure(
    DATABASES={"default": database}, INSTALLED_APPS=["game"], ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="x"
)
wsgi, asgi = get_wsgi_application(), get_asgi_application()

from clusterkit import CacheGroup
from game.actors import Ranking
from game.models import Player
from game.views import node, read, write

async def count(key=None):
    return await Player.objects.acount()

@cache
def counts_of(member, name):
    return CacheGroup(member, name, count)

@cache
def service():
    return node.run(lambda member: member.services.register("ranking", "ranks", health=Player.objects.aexists))

USES = {
    "actor": lambda: node.actors(Ranking)["all"].players(),
    "thread": lambda: node.actors(Ranking)["all"].best() == "ada",
    "once": lambda: node.run(lambda member: member.once(uuid4().hex, lambda: Player.objects.count(), thread=True)),
    "async-once": lambda: node.run(lambda member: member.once(uuid4().hex, count)),
    "loader": lambda: node.run(lambda member: counts_of(member, "counts").get(uuid4().hex)),
    "new-group": lambda: node.run(lambda member: counts_of(member, uuid4().hex).get("all")),
    "health": lambda: service().healthy,
    "free": lambda: connection.pool.get_stats()["pool_available"],
}
urlpatterns = [
    path("use/<name>", lambda request, name: JsonResponse(int(USES[name]()), safe=False)),
    path("<name>", read),
    path("<name>/<int:score>", write),
]
"""
POOL = {"pool": {"min_size": 3, "timeout": 10}}
GUNICORN = "gunicorn --bind fd://{} --threads 2 --timeout 0"


@pytest.fixture(scope="module")
def postgres():
    with run_postgres() as server:
        yield server


@pytest.fixture
def url(postgres):
    url = postgres.new_database()
    postgres.sql("SET ROLE app; CREATE TABLE game_player (name text PRIMARY KEY, score int)", database_name(url))
    return url


@contextmanager
def site(folder, url, command, **modules):
    """Serve the guides' modules and these. Yield a function that returns the answer to a request, or None."""
    (folder / "game").mkdir()
    for block in (block for page in PAGES for block in blocks_of(page) if block.text.startswith("# game/")):
        (folder / block.text.split()[1]).write_text(block.text)
    for name, text in ({"__init__": ""} | modules).items():
        (folder / f"game/{name}.py").write_text(text)
    path = os.environ.get("PYTHONPATH", str(ROOT))
    variables = {"URL": url, "CLUSTERKIT_LOCAL_DIR": str(folder / "local"), "HOME": str(folder), "PYTHONPATH": path}

    def ask(target, method="GET"):
        with closing(HTTPConnection(*listener.getsockname(), timeout=120)) as connection:
            connection.request(method, target)
            with connection.getresponse() as response:
                return json.load(response) if response.status == 200 else None

    with socket.create_server(("127.0.0.1", 0)) as listener:
        words = [sys.executable, "-m", *command.format(listener.fileno()).split()]
        options = {"cwd": folder, "env": os.environ | variables, "pass_fds": [listener.fileno()]}
        with subprocess.Popen(words, start_new_session=True, **options) as server:
            try:
                yield ask
            finally:
                os.killpg(server.pid, signal.SIGKILL)


def wait_for(ask, target, answer, method="GET"):
    deadline = time.monotonic() + 60
    while (found := ask(target, method)) != answer:
        assert time.monotonic() < deadline, f"{target} still gives {found}"
        time.sleep(0.1)


def check_reads_follow_writes(ask):
    for score in range(8):
        assert ask(f"/ada/{score}", "POST") == {}
        assert ask("/ada") == {"score": score}


def test_flask_reads_new_rows_and_leaves_no_transaction_open(postgres, url, tmp_path):
    with site(tmp_path, url, f"{GUNICORN} game.scores:app", __init__=FLASK) as ask:
        check_reads_follow_writes(ask)
        assert postgres.sql("SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'") == "0"
        postgres.stop()
        assert ask("/bob") is None
        postgres.start()
        check_reads_follow_writes(ask)


@pytest.mark.parametrize("options", [{}, POOL], ids=["unpooled", "pool"])
@pytest.mark.parametrize(
    "command",
    [f"{GUNICORN} game.site:wsgi", pytest.param("uvicorn --fd {} game.site:asgi", marks=pytest.mark.slow)],
    ids=["gunicorn", "uvicorn"],
)
def test_all_code_reconnects_to_django_and_gives_pooled_connections_back(postgres, url, tmp_path, command, options):
    uses = ["health", "actor", "thread", "once", "loader", "new-group"]
    if "wsgi" in command:  # under ASGI, it would need the thread of the view that waits for it
        uses.append("async-once")
    with site(tmp_path, url, command, models=MODELS, site=f"OPTIONS = {options}\n{DJANGO}") as ask:
        check_reads_follow_writes(ask)
        wait_for(ask, "/use/health", 1)
        for use in uses[1:] * 4:
            assert ask(f"/use/{use}") == 1, use
        if options:
            wait_for(ask, "/use/free", 2)

        postgres.stop()
        postgres.start()
        wait_for(ask, "/ada/99", {}, "POST")
        wait_for(ask, "/ada", {"score": 99})
        for use in reversed(uses):
            wait_for(ask, f"/use/{use}", 1)
        if options:
            wait_for(ask, "/use/free", 2)
