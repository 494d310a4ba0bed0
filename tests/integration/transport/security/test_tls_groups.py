"""The workers of a group share one certificate for each machine."""

import pytest

from clusterkit import AdminClient, ClusterError, Node
from clusterkit.base.worker_names import node_name
from clusterkit.core.transport.own_address import host_name
from clusterkit.core.transport.tls import covers
from tests.certificates import Authority
from tests.conftest import COOKIE, eventually

AUTHORITY = Authority()
LONG = "shop-production-deployment-with-a-very-long-name-5f7c9d8b6-"


@pytest.mark.parametrize(
    ("certificate", "name", "ring", "expected"),
    [
        ("web1", "shop-web1-1", "shop", True),
        ("web1.example.com", "shop-web1-12", "shop", True),
        (f"{LONG}aaaaa", node_name("shop", 10, f"{LONG}aaaaa"), "shop", True),
        (f"{LONG}aaaaa", node_name("shop", 10, f"{LONG}aaaab"), "shop", False),
        ("web1", node_name("shop", 2, "web1", "0a1b2c"), "shop", True),
        ("web1", "shop-web2-1", "shop", False),
        ("web", "shop-web-1-1", "shop", False),
        ("db", "shop-web-db-1", "shop", False),
        ("web1", "shop-web1-01", "shop", False),
        ("web1", "shop-web1-1", "", False),
        ("shop", "shop-1", "shop", False),
        (".example.com", "shop-1", "shop", False),
        ("*.example.com", "shop-web1-1", "shop", False),
    ],
)
def test_a_certificate_covers_only_the_workers_of_its_machine(certificate, name, ring, expected):
    assert covers(frozenset({certificate}), name, ring) is expected


def worker(name, machine):
    return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, tls=AUTHORITY.tls(machine))


async def test_workers_of_two_machines_meet():
    async with worker("shop-web1-1", "web1") as first, worker("shop-web2-7", "web2.example.com") as second:
        await first.ring.join("shop")
        await second.ring.join("shop", [first.id.address])
        async with AdminClient("127.0.0.1", second.id.port, cookie=COOKIE, tls=AUTHORITY.tls()) as client:
            assert len(await client.call("members")) == 2


@pytest.mark.parametrize("impostor_dials", [True, False])
async def test_a_machine_cannot_use_the_name_of_another(impostor_dials):
    async with worker("shop-web1-1", "web1") as honest, worker("shop-web2-1", "web3") as impostor:
        seed, joining = (honest, impostor) if impostor_dials else (impostor, honest)
        await seed.ring.join("shop")
        with pytest.raises(ClusterError):
            await joining.ring.join("shop", [seed.id.address], timeout=1.0)
        assert len(honest.ring) <= 1


@pytest.mark.parametrize("name", ["any-name", host_name()], ids=["any name", "host name"])
async def test_the_workers_of_a_single_machine_share_a_certificate(name, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    variables = AUTHORITY.files(tmp_path, name).environment
    async with Node("shop", environ=variables) as first, Node("shop", environ=variables) as second:
        await eventually(lambda: len(first.ring) == len(second.ring) == 2)
        await first.topic("news").publish("over TLS")
        await first.ping(second.id)
