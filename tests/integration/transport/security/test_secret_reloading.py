"""A running node follows its cookie files and certificates."""

import logging
import shutil
from itertools import count

import pytest

from clusterkit import TLS, AdminClient, AuthFailed, Node
from clusterkit.node.settings import reloading
from tests.certificates import Authority
from tests.conftest import eventually

OLD, NEW = "the cookie before the change", "the cookie after the change, which is longer"
_versions = count()


@pytest.fixture(autouse=True)
def _quickly(monkeypatch, caplog, tmp_path):
    monkeypatch.setattr(reloading, "INTERVAL", 0.02)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    caplog.set_level(logging.INFO, "clusterkit.node")


def publish(folder, write):
    """Write a new version of a secret, and replace the link ``data`` to it, as Kubernetes does."""
    (version := folder / f"version-{next(_versions)}").mkdir()
    write(version)
    (folder / "next").symlink_to(version)
    (folder / "next").replace(folder / "data")


def cookie(text, mode=0o600):
    def write(folder):
        (folder / "cookie").write_text(text)
        (folder / "cookie").chmod(mode)

    return write


async def ping(node, secret, tls=None):
    async with AdminClient("127.0.0.1", node.id.port, cookie=secret, tls=tls) as client:
        return (await client.call("ping"))["name"]


async def test_a_group_reloads_the_cookie_file_of_its_variable(tmp_path, caplog, monkeypatch):
    publish(tmp_path, cookie(OLD))
    monkeypatch.chdir(tmp_path)
    async with Node("shop", environ={"CLUSTERKIT_COOKIE_FILE": "data/cookie"}) as node:
        monkeypatch.chdir(tmp_path.parent)
        publish(tmp_path, cookie(NEW))
        await eventually(lambda: "reloaded its cookies" in caplog.text)
        assert await ping(node, NEW) == "shop-1"
        with pytest.raises(AuthFailed):
            await ping(node, OLD)


@pytest.mark.parametrize(
    ("write", "reason"),
    [
        (cookie("short\n"), "the minimum is 16"),
        (cookie(NEW[:20]), "half-written"),
        (cookie(""), "half-written"),
        (cookie(NEW, 0o666), "chmod 600"),
        (lambda _: None, "cannot read"),
    ],
)
async def test_a_broken_cookie_file_is_reported_and_changes_nothing(tmp_path, caplog, write, reason):
    publish(tmp_path, cookie(f"{OLD}\n"))
    async with Node("a@127.0.0.1:0", cookie=tmp_path / "data/cookie") as node:
        publish(tmp_path, write)
        await eventually(lambda: reason in caplog.text)
        assert await ping(node, OLD) == "a"
        publish(tmp_path, cookie(f"{NEW}\n"))
        await eventually(lambda: "reloaded its cookies" in caplog.text)
        assert await ping(node, NEW) == "a"
    assert caplog.text.count("keeps its cookies") == 1
    assert NEW[:20] not in caplog.text


def tls_in(folder):
    return TLS.from_files(folder / "cert.pem", folder / "key.pem", folder / "ca.pem")


async def test_new_connections_use_new_certificates_in_both_directions(tmp_path, caplog):
    old, new = Authority(), Authority()
    publish(tmp_path, lambda folder: old.files(folder, "a"))
    async with (
        Node("a@127.0.0.1:0", cookie=OLD, tls=tls_in(tmp_path / "data")) as a,
        Node("b@127.0.0.1:0", cookie=OLD, tls=new.tls("b")) as b,
    ):
        publish(tmp_path, lambda folder: new.files(folder, "a"))
        await eventually(lambda: "reloaded its certificates" in caplog.text)
        await b.ring.join("shop")
        await a.ring.join("shop", [b.id.address])
        assert await ping(a, OLD, new.tls()) == "a"
        with pytest.raises(OSError, match="certificate"):
            await ping(a, OLD, old.tls())


@pytest.mark.parametrize(
    ("fault", "reason"),
    [("key.pem", "does not match"), ("ca.pem", "not accepted"), ("cut", "not a valid PEM"), ("name", "not for 'a'")],
)
async def test_broken_certificates_are_reported_and_change_nothing(tmp_path, caplog, fault, reason):
    authority = Authority()
    Authority().files(tmp_path, "a")

    def write(folder):
        files = authority.files(folder, "b" if fault == "name" else "a")
        if fault == "cut":
            files.certificate.write_bytes(files.certificate.read_bytes()[:300])
        elif fault != "name":
            shutil.copy(tmp_path / fault, folder / fault)

    publish(tmp_path, lambda folder: authority.files(folder, "a"))
    async with Node("a@127.0.0.1:0", cookie=OLD, tls=tls_in(tmp_path / "data")) as node:
        publish(tmp_path, write)
        await eventually(lambda: reason in caplog.text)
        assert await ping(node, OLD, authority.tls()) == "a"
    assert "reloaded" not in caplog.text
