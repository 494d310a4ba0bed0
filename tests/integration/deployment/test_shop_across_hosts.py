"""The shop runs on three hosts as examples/deployment/ describes it, and loses nothing in everyday operations."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.integration.deployment.containers import run_platform, until
from tests.integration.deployment.customers import run_load
from tests.integration.deployment.manifests import FILES, ROOT, read_compose, read_image, read_kubernetes
from tests.support.nodes import COOKIE
from tests.support.postgres import PASSWORD, run_postgres

SHOP = FILES / "shop"
COOKIES = {"cookie": COOKIE, "cookie.next": COOKIE}
GRACEFUL = ("start", "deploy", "scale down", "scale up")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def read_pods(file, **secret):
    return read_kubernetes(SHOP / file, read_image(SHOP / "Dockerfile", ROOT), COOKIES | secret)


@contextmanager
def run_database(platform, user, name):
    """Run PostgreSQL on its usual port of the host "db", which exists only among the platform's namespaces."""
    with run_postgres() as server:
        server.sql(f"CREATE ROLE {user} LOGIN PASSWORD '{PASSWORD}'")
        server.sql(f"CREATE DATABASE {name} OWNER {user}")
        server.stop()
        server.port = 5432
        with (server.folder / "data" / "postgresql.conf").open("a") as file:
            file.write(f"listen_addresses = '{platform.address}'\nport = {server.port}\n")
        with (server.folder / "data" / "pg_hba.conf").open("a") as file:
            file.write("host all all samenet scram-sha-256\n")
        server.start()
        yield server


async def operate(platform, workload, old, new, replacement):
    """Take the shop through a deploy, the loss of a host and scaling, and return the load with its counts."""

    # As the manual says, pods run with this setting before they are retired.
    retiring = replace(workload, variables=workload.variables | {"CLUSTERKIT_LEAVE_ON_CLOSE": "true"})

    async def start(*names, pods=workload):
        await platform.start(pods, *names)
        await platform.until_ready()

    assert workload.replicas == len(old)
    await start(*old, pods=retiring)
    async with run_load(platform, workload.port) as load:
        load.phase = "deploy"
        for old_name, new_name in zip(old, new, strict=True):
            await start(new_name, pods=retiring)
            await platform.stop(workload, old_name)
        await load.progress()

        load.phase = "scale down"
        await asyncio.gather(*(platform.stop(workload, name) for name in new[1:]))
        await load.progress()

        load.phase = "scale up"
        await start(*new[1:])
        await load.progress()
        if workload.volumes:  # the ring survives the loss of a host only once it has all its replicas again
            await until_command_succeeds(platform, "clusterkit", "--group", "shop", "store", "status")

        load.phase = "vanished host"
        await platform.vanish(new[0])
        await load.progress()

        load.phase = "replacement"
        await start(replacement)
        await load.progress()
    return load


async def until_command_succeeds(platform, *command):
    """Repeat a command in one of the containers, and return its output."""
    for _ in range(60):
        code, output = await platform.endpoints[0].run(*command)
        if code == 0:
            break
        await asyncio.sleep(2)
    assert code == 0, output
    return output


def failures_of(load, phases):
    return [failure for phase in phases for failure in load.failures[phase]]


async def test_with_postgresql_only_the_loss_of_a_host_fails_requests(tmp_path):
    workload = read_pods("kubernetes-postgresql.yaml", database=f"postgresql://shop:{PASSWORD}@db/shop")
    old = [f"shop-6d4cf56db6-{suffix}" for suffix in ("x7k2p", "m9q4z", "b5t8w")]
    new = [f"shop-7f9b8c6d54-{suffix}" for suffix in ("c2v6n", "h4j7r", "s8d3l")]
    async with run_platform(tmp_path, containers=9) as platform:
        with run_database(platform, "shop", "shop"):
            load = await operate(platform, workload, old, new, replacement="shop-7f9b8c6d54-w5g9f")
    assert failures_of(load, GRACEFUL) == []


async def test_with_state_directories_the_data_follows_the_hosts(tmp_path):
    """The deploy moves all data to empty volumes. Later, pods return to their volumes with new addresses."""
    workload = read_pods("kubernetes-ring.yaml")
    old, new = ["shop-0", "shop-1", "shop-2"], ["shop-3", "shop-4", "shop-5"]
    async with run_platform(tmp_path, containers=9) as platform:
        load = await operate(platform, workload, old, new, replacement=new[0])
    # Usually none fails. On an overloaded machine, a request may time out while its partition moves.
    assert len(failures_of(load, GRACEFUL)) <= sum(load.requests[phase] for phase in GRACEFUL) / 100


async def test_a_ring_waits_for_its_pods_at_first_and_keeps_its_data_when_two_return_from_a_shutdown(tmp_path):
    workload = read_pods("kubernetes-ring.yaml")
    async with run_platform(tmp_path, containers=6) as platform:
        await platform.start(workload, "shop-2")
        first = platform.containers["shop-2"]
        await until(lambda: "Application startup complete" in first.log.read_text(), "a worker has started")
        url = f"http://{first.address}:{workload.port}"
        refused = await platform.client.post(f"{url}/login", json={"name": "ada"})
        assert (refused.status_code, refused.json()["executed"]) == (503, "no")
        probed = await platform.client.get(url + workload.probe.path)
        assert probed.status_code == 503
        assert "expected_machines" in probed.text

        await platform.start(workload, "shop-0", "shop-1")
        await platform.until_ready()
        session = (await platform.client.post(f"{url}/login", json={"name": "ada"})).cookies["session"]

        names = list(platform.containers)
        for name in names:
            await platform.stop(workload, name)
        await platform.start(workload, *names[:2])
        await platform.until_ready()
        for pod in platform.endpoints:
            cart = await platform.client.get(
                f"http://{pod.address}:{workload.port}/cart", headers={"Cookie": f"session={session}"}
            )
            assert cart.json() == {"customer": "ada", "lines": []}


async def test_the_containers_of_the_compose_file_form_one_cluster(tmp_path):
    environment = {"CLUSTERKIT_COOKIE": COOKIE, "POSTGRES_PASSWORD": PASSWORD}
    workload, database = read_compose(SHOP / "compose.yaml", environment)
    assert database["POSTGRES_PASSWORD"] == PASSWORD
    workload.variables["CLUSTERKIT_WATCHDOG"] = "600"  # or one pause of a second would fail `status` for ten minutes
    names = ["3f4e8a1c9b27", "a81d05c6e4f3", "7c2b9e60d1a5"]  # Docker names a host after its container's id
    assert workload.replicas == len(names)
    async with run_platform(tmp_path, containers=3) as platform:
        with run_database(platform, database["POSTGRES_USER"], database["POSTGRES_DB"]):
            await platform.start(workload, *names)
            await platform.until_ready()
            async with run_load(platform, workload.port) as load:
                members = await until_command_succeeds(platform, "clusterkit", "--group", "shop", "members")
                await until_command_succeeds(platform, "clusterkit", "--group", "shop", "status")
            await asyncio.gather(*(platform.stop(workload, name) for name in names))
    assert all(f"shop-{name}-" in members for name in names), members
    assert failures_of(load, ["start"]) == []
