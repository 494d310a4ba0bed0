"""The folder in which the nodes of one machine find each other."""

import errno
import os
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.core.disk import local_group
from clusterkit.core.disk.local_dir import default_folder
from clusterkit.core.disk.local_group import LocalGroup, running_groups, running_nodes
from clusterkit.errors import ConfigError, StateError

COOKIE = "the first cookie"
HOLD = """
import sys, time
from clusterkit.core.disk.local_group import LocalGroup
place = LocalGroup.open("chat", "second")
place.announce("chat@127.0.0.1:1")
print(place.number, flush=True)
time.sleep(600)
"""


@pytest.fixture
def environ(tmp_path: Path) -> dict[str, str]:
    return {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}


def test_nodes_get_the_lowest_free_number_and_see_each_other(environ: dict[str, str]) -> None:
    places = [LocalGroup.open("chat", COOKIE, environ) for _ in range(3)]
    assert [place.number for place in places] == [1, 2, 3]
    assert {place.cookie for place in places} == {COOKIE.encode()}
    assert places[0].others() == []  # the others do not listen yet
    for place in places:
        place.announce(f"chat-{place.number}@127.0.0.1:{place.number}")
    assert places[0].others() == ["chat-2@127.0.0.1:2", "chat-3@127.0.0.1:3"]
    places[1].announce("short@h:1")
    assert places[0].others()[0] == "short@h:1"
    places[1].close()
    places[1].close()
    assert places[0].others() == ["chat-3@127.0.0.1:3"]
    again = LocalGroup.open("chat", COOKIE, environ)
    assert (again.number, again.cookie) == (2, COOKIE.encode())
    other = LocalGroup.open("other", "another", environ)
    assert (other.number, other.cookie) == (1, b"another")
    for place in (*places, again, other):
        place.close()


def test_slot_of_a_killed_process_is_freed(environ: dict[str, str]) -> None:
    mine = LocalGroup.open("chat", COOKIE, environ)
    child = subprocess.Popen([sys.executable, "-c", HOLD], stdout=subprocess.PIPE, text=True, env=os.environ | environ)
    assert child.stdout is not None
    with child.stdout:
        assert child.stdout.readline() == "2\n"
    assert mine.others() == ["chat@127.0.0.1:1"]
    child.send_signal(signal.SIGKILL)
    child.wait(60)
    assert mine.others() == []
    after = LocalGroup.open("chat", COOKIE, environ)
    assert after.number == 2
    after.close()
    mine.close()


def test_forked_child_does_not_keep_the_slot(environ: dict[str, str]) -> None:
    mine = LocalGroup.open("chat", COOKIE, environ)
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        os.close(writer)
        os.read(reader, 1)
        os._exit(0)
    mine.close()
    again = LocalGroup.open("chat", COOKIE, environ)
    assert again.number == 1
    again.close()
    os.close(writer)
    os.close(reader)
    os.waitpid(child, 0)


@pytest.mark.parametrize("mode", [0o755, 0o777, 0o2770])
def test_a_folder_that_others_may_enter_gets_a_private_one_inside(tmp_path, environ, mode):
    (mounted := tmp_path / "local").mkdir()
    mounted.chmod(mode)
    with closing(LocalGroup.open("chat", COOKIE, environ)) as first:
        first.announce("chat-1@127.0.0.1:1")
        assert [path.stat().st_mode & 0o777 for path in mounted.iterdir()] == [0o700]
        assert running_nodes("chat", environ) == (["chat-1@127.0.0.1:1"], COOKIE.encode())
        mounted.chmod(0o700)
        with closing(LocalGroup.open("chat", "another", environ)) as second:
            assert (second.number, second.cookie) == (2, first.cookie)
        assert running_groups(environ) == ["chat"]


def test_a_folder_that_was_opened_to_others_while_its_group_runs_is_refused(tmp_path, environ):
    with closing(LocalGroup.open("chat", COOKIE, environ)):
        (tmp_path / "local").chmod(0o755)
        with pytest.raises(StateError, match="mode 0700"):
            LocalGroup.open("chat", COOKIE, environ)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as other users")
def test_a_cookie_of_another_user_is_refused(tmp_path, environ):
    LocalGroup.open("chat", COOKIE, environ).close()
    os.chown(tmp_path / "local/chat/cookie", 61001, 61001)
    with pytest.raises(StateError, match="another user"):
        LocalGroup.open("chat", COOKIE, environ)


def test_invalid_folder_or_group_name_raises_a_clear_error(tmp_path: Path, environ: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="group"):
        LocalGroup.open("../x", COOKIE, environ)
    (tmp_path / "local").touch()
    with pytest.raises(StateError, match="must be a folder"):
        LocalGroup.open("chat", COOKIE, environ)
    with pytest.raises(StateError, match="No such file"):
        LocalGroup.open("chat", COOKIE, {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "a" / "b")})


def test_a_full_disk_is_an_error_with_a_path_and_advice(
    environ: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    place = LocalGroup.open("chat", COOKIE, environ)
    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(StateError, match=f"{place.folder}: No space left on device. Set CLUSTERKIT_LOCAL_DIR"):
        place.announce("chat-1@127.0.0.1:4000")
    place.close()


def test_default_folder_name_contains_the_user_id() -> None:
    assert default_folder().name == f"clusterkit-{os.getuid()}"


def test_listing_groups_takes_no_slot_and_creates_no_folder(tmp_path: Path, environ: dict[str, str]) -> None:
    assert (running_nodes("chat", environ), running_groups(environ)) == (([], b""), [])
    assert not (tmp_path / "local").exists()
    places = [LocalGroup.open(name, COOKIE, environ) for name in ("chat", "chat", "shop", "new")]
    for place, address in zip(places[:3], ("chat-1@h:1", "chat-2@h:2", "shop-1@h:3"), strict=True):
        place.announce(address)
    (tmp_path / "local" / "a stranger's").mkdir()
    assert running_nodes("chat", environ) == (["chat-1@h:1", "chat-2@h:2"], COOKIE.encode())
    assert running_groups(environ) == ["chat", "shop"]  # the node of "new" does not listen yet
    places[0].close()
    assert running_nodes("chat", environ)[0] == ["chat-2@h:2"]
    again = LocalGroup.open("chat", COOKIE, environ)
    assert again.number == 1
    for place in (*places, again):
        place.close()
    assert (running_nodes("chat", environ), running_groups(environ)) == (([], b""), [])


def test_listing_refuses_an_insecure_or_invalid_folder(tmp_path: Path, environ: dict[str, str]) -> None:
    (tmp_path / "local").mkdir(mode=0o700)
    (tmp_path / "local/chat").mkdir()
    (tmp_path / "local/chat").chmod(0o755)
    with pytest.raises(StateError, match="mode 0700"):
        running_nodes("chat", environ)
    with pytest.raises(ConfigError, match="group"):
        running_nodes("../x", environ)
    shutil.rmtree(tmp_path / "local")
    (tmp_path / "local").touch()
    with pytest.raises(StateError, match="must be a folder"):
        running_nodes("chat", environ)
    assert running_groups(environ) == []


def test_waiting_for_the_lock_of_a_suspended_process_times_out(
    environ: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    mine = LocalGroup.open("chat", COOKIE, environ)
    monkeypatch.setattr(local_group, "_LOCK_TIMEOUT", 0.05)
    stopped = local_group.LockedFile(mine.folder / "lock")
    with pytest.raises(StateError, match="suspended process"):
        mine.others()
    stopped.close()
    assert mine.others() == []
    mine.close()


def test_a_cookie_that_was_never_written_is_written_by_the_next_node(environ: dict[str, str]) -> None:
    first = LocalGroup.open("chat", COOKIE, environ)
    first.close()
    (first.folder / "cookie").write_text("")
    again = LocalGroup.open("chat", COOKIE, environ)
    assert again.cookie == COOKIE.encode()
    again.close()
