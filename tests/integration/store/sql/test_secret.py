"""The secret next to a SQLite database, and the other files that its writers share."""

import asyncio
import os
import stat
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from clusterkit import Node
from clusterkit.errors import StateError
from clusterkit.services.store.sql.secret import read_secret
from clusterkit.services.store.sql.url import SqliteUrl
from tests.support.nodes import eventually

FIRST, SECOND = b"a" * 64, b"b" * 64
ROOT, WEB, CRON, READER, SHOP = 0, 61001, 61002, 61003, 61000
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as other users")

# It imports everything first, because the other users may not be allowed to read the interpreter's files.
AS_USER = """
import asyncio, concurrent.futures.thread, os, sys
from clusterkit import Config
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.secret import read_secret
from clusterkit.services.store.sql.url import parse_url
import fcntl

async def main(url, user):
    database = await open_database(url, Config(call_timeout=60))
    await database.submit(KeyOperation("put", 0, "users\\0" + user, b"1"))
    print(read_secret(url, user.encode().ljust(64, b".")).decode().rstrip("."), flush=True)
    sys.stdin.read()
    await database.aclose()

path, user, group = sys.argv[1:]
os.setgroups([int(group)] if int(user) else [])
os.setgid(int(user))
os.setuid(int(user))
os.umask(0o077)
asyncio.run(main(parse_url("sqlite:///" + path), user))
"""


@pytest.fixture
def url():
    with tempfile.TemporaryDirectory() as folder:  # other users cannot enter tmp_path
        path = Path(folder).resolve() / "shop.db"
        path.touch(0o600)
        yield SqliteUrl(path)


def secret_file(url):
    return Path(f"{url.path}-secret")


def share(url, mode):
    for path, permissions in ((url.path.parent, 0o775), (url.path, mode)):
        os.chown(path, WEB, SHOP)
        path.chmod(permissions)


@contextmanager
def running_as(user, url):
    """Keep the database open as a user whose own group is not the database's; yield who has proposed its secret."""
    command = [sys.executable, "-c", AS_USER, url.path, str(user), str(SHOP)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield int(process.stdout.readline())
    assert process.returncode == 0


def can_read(user, groups, path):
    command = ["cat", path]
    return not subprocess.run(
        command, user=user, group=user, extra_groups=groups, capture_output=True, check=False
    ).returncode


def test_processes_that_start_together_agree_on_one_secret(url):
    assert read_secret(url, None) is None
    with ThreadPoolExecutor(8) as pool:
        secrets = set(pool.map(lambda number: read_secret(url, b"%064d" % number), range(8)))
    assert secrets == {secret_file(url).read_bytes()}
    assert sorted(path.name for path in url.path.parent.iterdir()) == ["shop.db", "shop.db-secret"]


@pytest.mark.parametrize(("of_database", "of_secret"), [(0o600, 0o600), (0o644, 0o600), (0o664, 0o660), (0o666, 0o666)])
def test_the_mode_follows_the_writers_of_the_database(url, of_database, of_secret):
    assert read_secret(url, FIRST) == FIRST
    url.path.chmod(of_database)
    assert read_secret(url, SECOND) == FIRST
    assert stat.S_IMODE(secret_file(url).stat().st_mode) == of_secret


def test_a_secret_that_a_former_writer_can_read_is_refused(url):
    url.path.chmod(0o660)
    read_secret(url, FIRST)
    url.path.chmod(0o640)
    with pytest.raises(StateError, match="mode 660"):
        read_secret(url, SECOND)
    secret_file(url).unlink()
    assert read_secret(url, SECOND) == SECOND


@pytest.mark.parametrize(
    "make", [os.mkfifo, Path.mkdir, lambda path: path.symlink_to("elsewhere"), lambda path: path.touch(0o600)]
)
def test_anything_but_a_file_with_a_secret_is_refused(url, make):
    make(secret_file(url))
    with pytest.raises(StateError, match=r"shop\.db-secret"):
        read_secret(url, FIRST)
    assert not url.path.with_name("elsewhere").exists()


@needs_root
def test_a_secret_of_a_user_who_may_not_write_is_refused(url):
    share(url, 0o664)
    read_secret(url, FIRST)
    os.chown(secret_file(url), READER, READER)
    secret_file(url).chmod(0o600)
    with pytest.raises(StateError, match=f"user {READER}"):
        read_secret(url, SECOND)


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(WEB, CRON), (CRON, WEB), (ROOT, CRON), (ROOT, WEB)])
def test_users_who_share_a_group_share_the_database_and_its_secret(url, first, second):
    share(url, 0o664)
    with running_as(first, url) as created, running_as(second, url) as found:
        assert created == found == first
        assert not can_read(READER, [], url.path)
        assert not can_read(READER, [], secret_file(url))
    assert secret_file(url).read_bytes() not in url.path.read_bytes()


@needs_root
def test_a_group_that_only_reads_the_database_cannot_read_the_secret(url):
    share(url, 0o640)
    read_secret(url, FIRST)
    assert can_read(WEB, [], secret_file(url))
    assert can_read(READER, [SHOP], url.path)
    assert not can_read(READER, [SHOP], secret_file(url))


@pytest.mark.parametrize("content", [FIRST, b""])
async def test_nodes_that_start_together_replace_an_exposed_secret_once(url, content, monkeypatch, caplog):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(url.path.parent / "local"))
    secret_file(url).write_bytes(content)
    secret_file(url).chmod(0o644)
    nodes = await asyncio.gather(*(Node("shop", database=f"sqlite:///{url.path}").open() for _ in range(4)))
    try:
        await eventually(lambda: all(len(node.ring.alive) == 4 for node in nodes))
        assert read_secret(url, None) not in (FIRST, None)
        assert sum("has a new secret" in message for message in caplog.messages) == 1
    finally:
        await asyncio.gather(*(node.aclose() for node in nodes))


async def test_an_exposed_secret_is_refused_while_a_member_uses_it(url, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(url.path.parent / "local"))
    async with Node("shop", database=f"sqlite:///{url.path}"):
        used = secret_file(url).read_bytes()
        secret_file(url).chmod(0o644)
        with pytest.raises(StateError, match="mode 644"):
            await Node("shop", database=f"sqlite:///{url.path}").open()
        assert secret_file(url).read_bytes() == used
    async with Node("shop", database=f"sqlite:///{url.path}"):
        assert secret_file(url).read_bytes() != used
