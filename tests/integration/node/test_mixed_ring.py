"""Members of the previous release work in one ring with members of this one."""

import tomllib

import pytest

from clusterkit import FailJob, Node
from clusterkit.testing.processes import Processes
from tests.integration.node.mixed_ring import PATIENT, Line, Shopper, serve
from tests.integration.support.store_members import ROOT, release_environment, unpack_release
from tests.support.nodes import COOKIE, eventually

PREVIOUS = tomllib.loads((ROOT / ".ci/released.toml").read_text())["commit"]
NAMES = ("old", "new", "older", "newer")


@pytest.mark.slow
@pytest.mark.parametrize("storage", ["state_dir", "database"])
@pytest.mark.essential
async def test_each_feature_works_between_both_releases(storage, tmp_path):
    def settings(name):
        place = str(tmp_path / name) if storage == "state_dir" else f"sqlite:///{tmp_path}/shop.db"
        return {"address": f"{name}@127.0.0.1:0", storage: place}

    environment = release_environment(unpack_release(PREVIOUS, tmp_path / "previous"))
    async with (
        Processes(environment=environment, fork=False) as previous,
        Node(**settings("new"), cookie=COOKIE, config=PATIENT) as new,
        Node(**settings("newer"), cookie=COOKIE, config=PATIENT) as newer,
    ):
        seeds = []
        for name, node in zip(NAMES, (None, new, None, newer), strict=True):
            if node is None:
                program = "tests.integration.node.mixed_ring:member"
                process = await previous.start(name, program, settings(name) | {"seeds": seeds})
                seeds = [(await process.reported("address"))["address"]]
            else:
                await serve(node, seeds)
        await new.ring.converged()
        await eventually(lambda: len(new.ring.alive) == len(NAMES))
        shoppers = [new.ref(Shopper, "shopper", on=name).proxy for name in NAMES]

        for count, shopper in enumerate(shoppers, 1):
            assert await shopper.shop(20) == [[Line(name, 1) for name in NAMES[:count]]] * 20
        assert await new.store("counts").get("visits") == len(NAMES)
        for shopper in shoppers:
            assert sorted(await shopper.hear(len(NAMES))) == sorted(NAMES)
            assert await shopper.orders(10) == [[2 * number, 4 * number] for number in range(10)]
            with pytest.raises(FailJob, match="declined"):
                await shopper.refuse()
