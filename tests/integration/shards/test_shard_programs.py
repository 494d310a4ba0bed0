"""Programs with shards run as processes, while a client calls them through deploys, crashes and backups."""

from itertools import product

import pytest

from tests.integration.shards.servers import KEYS, LOADS, Load
from tests.integration.support.store_members import unpack_previous

pytestmark = pytest.mark.slow
STORAGES = ("memory", "disk", "sqlite", "postgresql")


def cases(storages, *in_ci):
    """Return each program on each storage. Those that are not listed are long."""
    marks = {True: (), False: pytest.mark.long}
    return [pytest.param(*case, marks=marks[" ".join(case) in in_ci]) for case in product(LOADS, storages)]


@pytest.fixture
def load(program):
    return LOADS[program]()


@pytest.fixture
async def servers(make_servers, load, kind):
    made = await make_servers(load.cls.__module__, kind)
    await made.start("a")
    await made.start("bc")
    return made


@pytest.mark.parametrize(
    ("program", "kind"), cases(STORAGES, "table memory", "index disk", "ledger sqlite", "ledger postgresql")
)
async def test_a_rolling_restart_fails_no_call(servers, load):
    async with servers.connect("abc") as client:
        async with load.through(client):
            for name in "abc":
                await servers.stop(name)
                await load.progress()
                await servers.start(name)
        assert load.errors == []
        await load.check(client)


@pytest.mark.parametrize(("program", "kind"), cases(STORAGES, "table disk", "index sqlite", "ledger memory"))
@pytest.mark.parametrize("is_gateway", [False, True], ids=["owner", "gateway"])
async def test_a_killed_owner_loses_and_doubles_no_write(servers, load, is_gateway):
    async with servers.connect("a") as client:
        owner = (await client.shards(load.cls, load.name).holders(KEYS[0]))[0]
    others = [name for name in "abc" if name != owner]

    async with servers.connect([owner, *others] if is_gateway else others) as client:
        async with load.through(client) as table:
            await servers.stop(owner, kill=True)
            await load.progress()
        await load.check(client)
        assert {error.executed for error in load.errors} <= {"maybe"}, load.errors
        assert (await table.holders(KEYS[0]))[0] != owner

        await servers.start(owner)
        load.errors.clear()
        async with load.through(client):
            pass
        assert load.errors == []
        await load.check(client)


@pytest.mark.parametrize(("program", "kind"), cases(STORAGES[1:], "table sqlite", "index postgresql", "ledger disk"))
@pytest.mark.parametrize("kill", [False, True], ids=["stop", "kill"])
async def test_rows_survive_a_restart_of_everything(servers, load, kill):
    async with servers.connect("abc") as client:
        async with load.through(client):
            await servers.stop("abc", kill=kill)
            await servers.start("abc")
        await load.check(client)


@pytest.mark.parametrize(
    ("program", "kind", "new_kind"),
    [("table", "memory", "sqlite"), ("index", "postgresql", "disk"), ("ledger", "disk", "postgresql")],
)
async def test_a_backup_under_load_restores_the_rows_in_a_new_cluster(servers, load, make_servers, new_kind, tmp_path):
    backup = str(tmp_path / "backup")
    async with servers.connect("abc") as client, load.through(client):
        before = set(load.confirmed)
        exported = await servers.command("b", "store", "export", backup)
    assert (exported.code, load.errors) == (0, []), exported.text
    await servers.stop("abc", kill=True)

    new = await make_servers(load.cls.__module__, new_kind)
    await new.start("def")
    imported = await new.command("d", "store", "import", backup)
    assert imported.code == 0, imported.text
    async with new.connect("def") as client:
        await load.check(client, before)


@pytest.mark.parametrize("kind", ["memory", "sqlite", pytest.param("disk", marks=pytest.mark.long), "postgresql"])
async def test_members_of_the_previous_release_keep_rows_and_pass_on_a_clients_calls(make_servers, kind, tmp_path):
    load, previous = Load(), unpack_previous(tmp_path / "previous")
    servers = await make_servers(load.cls.__module__, kind)
    await servers.start("abe", previous=previous)
    await servers.start("c")

    async with servers.connect("ab") as client:
        async with load.through(client) as table:
            holders = [await table.holders(key) for key in KEYS]
            assert {names[0] for names in holders} == {"c"}
            if kind in ("memory", "disk"):
                assert ["a", "b", "e"] in [sorted(names[1:]) for names in holders]  # so one of these leads
            await servers.start("d")
        await table.call_all(load.cls.append_to_all, "all")
        for key in KEYS:
            assert (await client.store("ledger").get(key))[-1] == "all"

        await table.call_all(load.cls.remove, "all")
        async with load.through(client):
            for name in "abe":  # the upgrade
                await servers.stop(name)
                await servers.start(name)
        assert load.errors == []
        await load.check(client)
