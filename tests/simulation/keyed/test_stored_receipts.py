"""Receipts as 0.9.0 has stored them still answer their calls."""

from base64 import b64decode

import pytest

from clusterkit import GenServer, IdReused, call
from clusterkit.services.keyed.state.storage import MOVED, STATES
from clusterkit.testing import SimCluster

pytestmark = [pytest.mark.simulation(seed=1), pytest.mark.quick]

JOE = """
lQEDxAqBp2JhbGFuY2UOgadiYWxhbmNlzpDyWCCB2gEgY2x1c3RlcmtpdC5yZWNlaXB0czpsSUxFRUVEb2pWUUEzd0NBQ0Y0M1ZUVDIwdU9WQWNRQkQ4
UUlUWDk4TUoxOWxGbkxRZVNlRUdQRE16UFBBRmxCTStPY0Q0dkVFQ1dXbWgrZVFpbEF6NUZYNVZtNktGU1ZBc1JDaHFSMGVYQmxzMkoxYVd4MGFXNXpP
bFpoYkhWbFJYSnliM0trZEdWNGRLSXRNYWwwY21GalpXSmhZMnVncFdGMGRISnpnS1ZsZUdGamRJQ2tZWEpuYzVIL3hBaTIrM3ZyNitWdGpzdEI1SjRR
WThNek04OEFXVUV6NDV3UGpKR1N6d0JaUVRQam5BK0t6d0JaUVRQam5BK015MEhrbmhCand6TXpBQT09kstCTX/5eAAAAMA=
"""
DELETED = """
lQEBxAGAgahfZGVsZXRlZAGB2XhjbHVzdGVya2l0LnJlY2VpcHRzOmxJSEVFRllBU2VveWxjMGttQ0tJaUZkNFVIS1ZBY1FCQThRSW1GM3Y2YjJ5NGkv
TFFlU2VFR1BETXpQUEFOYlN5Z3FkdEFhUmtzOEExdExLQ3AyMEJzOEExdExLQ3AyMEJnQUGSy0JNf/l4AAAAwA==
"""
NEVER_DELETED = DELETED.replace("ZGVsZXRlZAGB", "ZGVsZXRlZACB")  # a later form, with 0 as the mark
MOVED_RECEIPTS = {
    "64d3d0937bd2f3044b916b9f52d79d2a": [1, b"\n", b"\xefO\xab\x85\xbcB\x01\xdd", 2767225630.1, 25122964045041546]
}


class Account(GenServer):
    balance: int

    @call
    async def deposit(self, amount: int, tags: set[str] | None = None, closes: bool = False) -> int:
        self.balance += amount
        if closes:
            self.delete_state()
        if amount < 0:
            raise ValueError(amount)
        return self.balance


@pytest.mark.stored
async def test_they_answer_their_calls():
    async with SimCluster(1) as sim:
        node = sim["a"]
        await node.store.find(STATES + "Account", None, 5).put_many({"joe": b64decode(JOE), "ada": b64decode(DELETED)})
        await node.store.find(MOVED + "Account", None, 5).put_many(MOVED_RECEIPTS)
        accounts = node.actors(Account)
        assert await accounts.idempotent(("order", 1))["joe"].deposit(10, tags={"x", "y"}) == 10
        assert await accounts.idempotent("second")["joe"].deposit(5) == 15
        with pytest.raises(ValueError, match="-1"):
            await accounts.idempotent("fee")["joe"].deposit(-1)
        with pytest.raises(IdReused):
            await accounts.idempotent(("order", 1))["joe"].deposit(11)
        assert await accounts.idempotent("close")["ada"].deposit(3, closes=True) == 3
        assert [(key, await accounts[key].deposit(0)) async for key in accounts.keys()] == [("joe", 14)]  # noqa: SIM118


@pytest.mark.stored
@pytest.mark.parametrize(("snapshot", "starts"), [(DELETED, []), (NEVER_DELETED, ["ada"])], ids=["deleted", "blank"])
async def test_a_repeat_starts_only_a_key_that_was_not_deleted(snapshot, starts):
    started = []

    class Watching(Account):
        async def init(self):
            started.append(self.key)

    async with SimCluster(1) as sim:
        await sim["a"].store.find(STATES + "Account", None, 5).put("ada", b64decode(snapshot))
        accounts = sim["a"].actors(Watching, name="Account")
        assert await accounts.idempotent("close")["ada"].deposit(3, closes=True) == 3
        assert (started, [key async for key in accounts.keys()]) == (starts, [])  # noqa: SIM118
