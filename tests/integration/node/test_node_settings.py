"""`Node` settings from code and the environment: all cookie sources agree, and the address must be dialable."""

import codecs
import os
from pathlib import Path

import pytest

from clusterkit import AddressError, Config, ConfigError, Node

TEXT = "0123456789abcdef0123456789abcdef"
CONFIG = Config(drain_timeout=1.0)


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("CLUSTERKIT_")]:
        monkeypatch.delenv(name)


def saved(folder: Path, content: bytes) -> Path:
    path = folder / "cookie"
    path.touch(0o600)
    path.write_bytes(content)
    return path


async def joins(node: Node) -> None:
    """Check that the node can join another node whose cookie was given as plain text."""
    async with Node("a@127.0.0.1:0", cookie=TEXT, config=CONFIG) as a, node:
        await a.ring.join("test")
        await node.ring.join("test", [a.id.address], timeout=20)


@pytest.mark.parametrize(
    "content",
    [
        f"{TEXT}\n".encode(),
        f"{TEXT}\r\n".encode(),
        codecs.BOM_UTF8 + f"{TEXT}\r\n".encode(),
        f"\ufeff{TEXT}\r\n".encode("utf-16-le"),
        f"\ufeff{TEXT}\n".encode("utf-16-be"),
    ],
    ids=["unix", "windows", "notepad", "powershell", "big-endian"],
)
async def test_a_file_gives_the_same_cookie_by_its_name_and_by_its_bytes(
    tmp_path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = saved(tmp_path, content)
    await joins(Node("b@127.0.0.1:0", cookie=path.read_bytes(), config=CONFIG))
    monkeypatch.setenv("CLUSTERKIT_COOKIE_FILE", str(path))
    await joins(Node("b@127.0.0.1:0", config=CONFIG))


@pytest.mark.parametrize("end", ["", "\n", "\r\n", " "])
async def test_the_cookie_variable_is_trimmed_and_overrides_the_file(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    monkeypatch.setenv("CLUSTERKIT_COOKIE", TEXT + end)
    monkeypatch.setenv("CLUSTERKIT_COOKIE_FILE", "/no/such/file")
    await joins(Node("b@127.0.0.1:0", config=CONFIG))


def test_a_cookie_file_that_others_can_read_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = saved(tmp_path, TEXT.encode())
    path.chmod(0o644)
    monkeypatch.setenv("CLUSTERKIT_COOKIE_FILE", str(path))
    with pytest.raises(ConfigError, match=f"chmod 600 {path}"):
        Node("b@127.0.0.1:0")


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "[0:0:0:0:0:0:0:0]"])
def test_a_wildcard_address_is_rejected_with_a_hint_to_use_listen(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_COOKIE", TEXT)
    with pytest.raises(AddressError, match="other nodes cannot dial .* listen="):
        Node(f"a@{host}:7022")
    monkeypatch.setenv("CLUSTERKIT_ADDRESS", f"a@{host}:7022")
    with pytest.raises(AddressError, match="listen="):
        Node()


async def test_the_name_of_the_horizon_is_refused_as_a_node_name() -> None:
    with pytest.raises(ConfigError, match="reserved"):
        Node("clusterkit.horizon@127.0.0.1:0", cookie=TEXT)
    async with Node("a@127.0.0.1:0", cookie=TEXT, config=CONFIG) as node:
        await node.ring.join("shop")
        with pytest.raises(ConfigError, match="reserved"):
            await node.ring.insert(f"clusterkit.horizon@{node.id.address}")
        assert node.ring.nodes == [node.id]


async def test_a_node_with_listen_starts_despite_a_kubernetes_port_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_PORT", "tcp://10.96.0.12:7022")  # as Kubernetes sets it
    async with Node("a@127.0.0.1:0", listen="127.0.0.1:0", cookie=TEXT, config=CONFIG) as node:
        assert node.id.port
