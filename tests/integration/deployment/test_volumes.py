"""A site on one machine restarts in a new container, or on a volume whose modes Kubernetes has changed."""

import os
import stat

import pytest

from clusterkit import Node, StateError
from clusterkit.core.disk.local_group import close_again, running_nodes


def mount(volume):
    """Change the modes as `fsGroup` does."""
    for path in [volume, *volume.rglob("*")]:
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


async def job():
    pass


async def run_site(volume):
    """Make fenced writes. Return the last token, and whether the job of `once` has run."""
    async with Node("shop", state_dir=volume / "state") as node:
        for number in range(3):
            async with node.lock("invoice") as lock:
                await node.store("invoices").put("7", number, fence=lock)
                token = lock.token
        return token, await node.once("invoices of March", job)


async def test_a_new_container_still_writes_under_its_lock_and_repeats_no_job(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "first"))
    before, _ = await run_site(tmp_path)

    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "second"))
    after, has_run = await run_site(tmp_path)
    assert after > before
    assert not has_run
    assert [record for record in caplog.records if record.name == "clusterkit.locks"] == []


@pytest.mark.parametrize("folder", [".", "local"])
async def test_a_pod_keeps_its_locks_through_the_mounts_of_its_volume(tmp_path, monkeypatch, folder):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / folder))
    has_run = []
    for _ in range(3):
        mount(tmp_path)
        assert running_nodes("shop") == ([], b"")  # a command may come before the first node
        has_run.append((await run_site(tmp_path))[1])
    assert has_run == [True, False, False]
    assert mode_of(tmp_path / folder) == 0o2770


async def test_a_folder_that_is_open_to_everybody_is_still_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    (inner := tmp_path / f"@user-{os.getuid()}").mkdir()
    inner.chmod(0o2777)
    with pytest.raises(StateError, match="closed to others"):
        await run_site(tmp_path)
    assert mode_of(inner) == 0o2777


def test_links_and_the_folders_of_other_users_keep_their_modes(tmp_path, monkeypatch):
    for name in ("shared", "own"):
        (tmp_path / name).mkdir(mode=0o700)
    mount(tmp_path)
    for link in (tmp_path / "link", tmp_path / "own" / "link"):
        link.symlink_to(tmp_path / "shared")
    close_again(tmp_path / "link", "child")
    close_again(tmp_path / "own", "link")
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda: tmp_path.stat().st_uid + 1)
        close_again(tmp_path / "shared", "child")
    assert (mode_of(tmp_path / "own"), mode_of(tmp_path / "shared")) == (0o700, 0o2770)
