"""The CLUSTERKIT_* variables mean the same to clients, `sync.Node` and the back ends as to `Node`."""

import pytest
import trustme

from clusterkit import Config, ConfigError, Node, connect, sync
from clusterkit.base.system.logs import PROCESS_WARNINGS
from clusterkit.contrib.access import Access
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import COOKIE, QUICK

OF_MEMBERS = {
    "CLUSTERKIT_ADDRESS": "a@127.0.0.1:0",
    "CLUSTERKIT_LISTEN": "127.0.0.1",
    "CLUSTERKIT_ADVERTISE": "127.0.0.1",
    "CLUSTERKIT_STATE_DIR": "state",
    "CLUSTERKIT_EXPECTED_MACHINES": "3",
    "CLUSTERKIT_RING": "another",
    "CLUSTERKIT_STATEDIR": "misspelt",
}


@pytest.fixture(autouse=True)
def _own_environment(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    PROCESS_WARNINGS.reset()


@pytest.mark.parametrize("name", OF_MEMBERS)
@pytest.mark.parametrize("make", [connect, sync.connect])
def test_a_client_reports_a_variable_that_it_cannot_apply_once(make, name, monkeypatch, caplog):
    monkeypatch.setenv(name, OF_MEMBERS[name])
    make("shop"), make("shop")
    assert [message.split()[0] for message in caplog.messages] == [name]


@pytest.mark.parametrize(("role", "reports"), [("client", 1), ("auto", 0)])
async def test_a_back_end_reports_them_only_if_it_can_never_become_a_member(
    role, reports, tmp_path, monkeypatch, caplog
):
    async with Node("shop", config=QUICK):
        monkeypatch.setenv("CLUSTERKIT_STATE_DIR", str(tmp_path / "state"))
        access = Access("shop", role, lambda: False, config=QUICK)
        await access.arun(lambda client: client.members())
        await access.aclose()
    assert sum("CLUSTERKIT_STATE_DIR" in message for message in caplog.messages) == reports


def test_a_client_reads_its_config_from_variables_and_the_argument_wins(monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_CALL_TIMEOUT", "12")
    assert connect("shop").config.call_timeout == 12
    assert connect("shop", config=Config(call_timeout=7)).config.call_timeout == 7
    monkeypatch.setenv("CLUSTERKIT_TLS_CERT", "only-the-certificate.pem")
    with pytest.raises(ConfigError, match="CLUSTERKIT_TLS"):
        connect("shop")


async def test_a_client_reads_its_cookie_file_again_when_it_reconnects(tmp_path):
    (file := tmp_path / "cookie").touch(0o600)
    file.write_text(COOKIE)
    async with Node("shop", cookie=COOKIE, config=QUICK):
        client = await connect("shop", cookie=file, config=QUICK)
    file.write_text(COOKIE[::-1])
    async with Node("shop", cookie=COOKIE[::-1], config=QUICK) as node:
        assert [member.port for member in await client.members()] == [node.id.port]
        await client.aclose()


def test_a_blocking_node_takes_its_group_and_settings_from_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_GROUP", "shop")
    monkeypatch.setenv("CLUSTERKIT_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("CLUSTERKIT_ADVERTISE", "127.0.0.3")
    with sync.Node(config=QUICK, advertise="127.0.0.1", cookie=COOKIE) as node:
        node.store("prices").put("pear", 30)
        assert (node.id.name[:5], node.id.host, node.ready, node.why_not_ready) == ("shop-", "127.0.0.1", True, "")
    assert any((tmp_path / "state").iterdir())


def test_a_blocking_node_says_why_it_is_not_ready(tmp_path, monkeypatch):
    broken = sync.Node("shop", database=f"sqlite:///{tmp_path}/missing/shop.db")
    assert not broken.ready
    assert "shop.db" in broken.why_not_ready
    broken.close()
    monkeypatch.setenv("CLUSTERKIT_EXPECTED_MACHINES", "3")
    with sync.Node("shop", config=QUICK) as waiting:
        assert not waiting.ready
        assert "3" in waiting.why_not_ready


async def test_a_client_takes_certificates_from_variables_and_reads_them_again_when_it_reconnects(
    tmp_path, monkeypatch
):
    files = {name: tmp_path / f"{name}.pem" for name in ("CERT", "KEY", "CA")}
    for name, file in files.items():
        file.touch(0o600)
        monkeypatch.setenv(f"CLUSTERKIT_TLS_{name}", str(file))

    def replace_authority():
        authority = trustme.CA()
        certificate = authority.issue_cert("shop", "shop-1")
        files["CERT"].write_bytes(certificate.cert_chain_pems[0].bytes())
        files["KEY"].write_bytes(certificate.private_key_pem.bytes())
        files["CA"].write_bytes(authority.cert_pem.bytes())

    replace_authority()
    async with Node("shop", config=QUICK):
        client = await connect("shop", config=QUICK)
    replace_authority()
    async with Node("shop", config=QUICK) as node:
        assert [member.port for member in await client.members()] == [node.id.port]
        await client.aclose()
