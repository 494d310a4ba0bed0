"""An older model with ``extra="forbid"`` beside a newer one."""

from itertools import count

import pytest
from pydantic import Field, create_model

from clusterkit import Conflict, UsageError
from clusterkit.base.system.logs import PROCESS_WARNINGS
from clusterkit.core.values.typed import value_type_of
from clusterkit.services.store.limits import pack, unpack
from clusterkit.services.store.protocol.operations import OK
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)
numbers = count()
MARKED = b"\xc7.\x02\x93\xa9shop.User\x82\xa4name\xa3Ada\xa6orders\x91\x11\x92\xa6orders\xa7*orders"
"""As 0.9.0 stores a `User` whose unset ``orders`` were changed in place."""


def version(extra="forbid", **fields):
    return create_model("User", __module__="shop", __config__={"extra": extra}, name=str, **fields)


@pytest.fixture
async def node():
    PROCESS_WARNINGS.reset()
    async with SimCluster(1) as sim:
        yield sim["a"]


def with_order(user):
    user.orders.append(17)
    return user


@pytest.mark.parametrize("added", [(list[int], []), (list[int], Field(default_factory=lambda: [next(numbers)]))])
async def test_a_conditional_put_does_not_erase_data_in_an_unset_field(node, added, caplog):
    old, new = version(), version(orders=added)
    older, newer = node.store("users", type=dict[str, old]), node.store("users", type=dict[str, new])
    user = new(name="Ada")
    await newer.put("team", stored := {"ada": user if user.orders else with_order(user)})
    item, _ = await older.item("team"), await older.get("team")
    assert item.value == {"ada": old(name="Ada")}
    await older.put("team", item.value, version=item.version)
    assert await newer.get("team") == stored
    assert ["User.orders" in text for text in caplog.messages] == [True]  # for `get`
    await newer.put("team", stored)
    with pytest.raises(Conflict):
        await older.put("team", item.value, version=item.version)


@pytest.mark.parametrize(("extra", "change"), [("forbid", lambda user: user), ("ignore", with_order)])
async def test_an_untouched_default_and_a_model_that_ignores_fields_lose_nothing_unexpected(
    node, extra, change, caplog
):
    new, older = version(orders=(list[int], [])), node.store("users", type=version(extra))
    await node.store("users", type=new).put("ada", change(new(name="Ada")))
    item = await older.item("ada")
    await older.put("ada", item.value, version=item.version)
    kept = {"orders": []} if extra == "forbid" else {}
    assert (await node.store("users").get("ada"), caplog.messages) == ({"name": "Ada"} | kept, [])


async def test_a_lock_that_is_not_held_is_refused_before_the_read(node):
    strict = version()
    users = node.store("users", type=strict)
    written = await users.put("ada", strict(name="Ada"))
    reads = node.store.operations["get", OK]
    with pytest.raises(UsageError, match="not held"):
        await users.put("ada", strict(name="Ada"), version=written, fence=node.lock("users"))
    assert node.store.operations["get", OK] == reads


@pytest.mark.stored
async def test_the_stored_mark():
    new = version(orders=(list[int], []))
    assert pack(with_order(new(name="Ada")), kind=value_type_of(new)) == MARKED
    user = unpack(MARKED, kind=value_type_of(new))
    assert (user.orders, user.model_fields_set) == ([17], {"name"})
