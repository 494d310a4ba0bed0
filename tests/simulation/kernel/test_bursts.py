"""A cast that has returned is handled, or its loss is logged with the actor and a count."""

import asyncio
import re
from typing import Any

import pytest

from clusterkit import Config, GenServer, Mailbox, MailboxFull, Ref, call, cast
from clusterkit.core.kernel import admission
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Writer(GenServer):
    def __init__(self) -> None:
        self.rows: list[Any] = []

    @cast
    async def write(self, row: Any) -> None:
        await asyncio.sleep(0.001)
        self.rows.append(row)

    @call
    async def count(self) -> int:
        return len(self.rows)


class LimitedWriter(Writer):
    mailbox = Mailbox(1_000)


async def start(sim: SimCluster, writer: Writer, *, suspended: bool = False) -> Ref[Writer]:
    await sim.run("b", sim["b"].start(writer, name="writer"))
    if suspended:
        await sim.run("b", sim["b"].suspend("writer"))
    return sim["a"].ref(Writer, "writer", on="b")


async def send(ref: Ref[Writer], rows: Any, pause: float = 0.0) -> list[Any]:
    """Cast each row, and return those for which that did not raise."""
    returned, errors = [], set()
    for row in rows:
        try:
            await ref.cast(Writer.write, row)
            returned.append(row)
        except MailboxFull as error:
            errors.add((error.executed, 'overflow="block"' in str(error)))
        if pause:
            await asyncio.sleep(pause)
    assert errors <= {("no", True)}
    return returned


def logged(caplog: pytest.LogCaptureFixture, target: str) -> list[int]:
    """Return the counts in the log for a target."""
    return [int(count) for count in re.findall(rf"(\d+) (?:more )?messages? for {re.escape(target)} on b", caplog.text)]


@pytest.mark.parametrize("pause", [0, 0.0003])
async def test_the_default_mailbox_loses_nothing_of_two_senders(pause: float, caplog: pytest.LogCaptureFixture) -> None:
    async with SimCluster(3) as sim:
        ref = await start(sim, writer := Writer())
        other = sim["c"].ref(Writer, "writer", on="b")
        even, odd = await asyncio.gather(send(ref, range(0, 9_000, 2), pause), send(other, range(1, 9_000, 2), pause))
        await asyncio.sleep(15)
        assert 1_000 < len(even) + len(odd) < 9_000
        assert sorted(writer.rows, key=lambda row: row % 2) == even + odd
        assert await send(ref, ["afterwards"]) == ["afterwards"]
        await asyncio.sleep(1)
    assert not logged(caplog, "writer.write")


async def test_casts_raise_for_as_long_as_the_mailbox_is_full() -> None:
    async with SimCluster(2) as sim:
        ref = await start(sim, writer := Writer(), suspended=True)
        assert len(await send(ref, range(1_500))) == 1_500
        await asyncio.sleep(1)
        assert await send(ref, range(100), pause=1) == []
        with pytest.raises(MailboxFull, match='overflow="block"'):
            await ref.call(Writer.count)
        with pytest.raises(MailboxFull, match='overflow="block"'):
            await sim.run("b", sim["b"].ref(Writer, "writer").cast(Writer.write, 0))
        await sim.run("b", sim["b"].resume("writer"))
        await asyncio.sleep(0.7)
        assert await send(ref, [1_500]) == [1_500]
        await asyncio.sleep(2)
        assert writer.rows == list(range(1_501))


async def test_a_sender_is_stopped_again_after_a_network_split() -> None:
    async with SimCluster(2) as sim:
        ref = await start(sim, writer := Writer(), suspended=True)
        returned = await send(ref, range(1_100))
        await asyncio.sleep(1)
        sim.partition(["a"], ["b"])
        await asyncio.sleep(30)
        returned += await send(ref, range(1_100, 1_200))
        sim.heal()
        await asyncio.sleep(30)
        assert await send(ref, [0]) == []
        await sim.run("b", sim["b"].resume("writer"))
        await asyncio.sleep(5)
        assert writer.rows == returned == list(range(1_200))
        assert await send(ref, [0]) == [0]


@pytest.mark.parametrize("where", ["class", "config"])
async def test_a_limit_of_the_program_loses_no_cast_that_has_returned(
    where: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with SimCluster(2, config=Config(mailbox=1_000) if where == "config" else Config()) as sim:
        ref = await start(sim, writer := Writer() if where == "config" else LimitedWriter(), suspended=True)
        returned = await send(ref, range(1_500)) + await send(ref, range(600), pause=0.2)
        returned += await send(ref, range(200))
        await asyncio.sleep(1)
        await sim.run("b", sim["b"].resume("writer"))
    assert writer.rows == returned
    assert 1_000 <= len(returned) <= 1_501
    assert not logged(caplog, "writer.write")


async def test_a_sender_with_a_far_larger_outbox_is_refused_beyond_four_of_ours(caplog, monkeypatch) -> None:
    monkeypatch.setattr(admission, "OUTBOX", admission.Load())
    async with SimCluster(2) as sim:
        ref = await start(sim, writer := Writer(), suspended=True)
        sim["b"].kernel.find("writer").max_bytes = 100_000
        sim["b"].kernel.outbox = admission.Load(1_000, 2_500)
        returned = await send(ref, [bytes(1_000)] * 120)
        await asyncio.sleep(1)
        await sim.run("b", sim["b"].resume("writer"))
    assert (len(returned), len(writer.rows), sum(logged(caplog, "writer.write"))) == (120, 110, 10)


async def test_casts_arrive_if_their_sender_closes_at_once() -> None:
    async with SimCluster(2) as sim:
        returned = await send(await start(sim, writer := Writer()), range(3_000))
        await sim.stop("a")
        await asyncio.sleep(5)
        assert writer.rows == returned == list(range(3_000))


@pytest.mark.parametrize("is_written", [True, False])
async def test_a_closing_sender_logs_what_it_could_not_deliver(
    is_written: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with SimCluster(2) as sim:
        ref = await start(sim, Writer())
        sim.partition(["a"], ["b"], reset=not is_written)
        await asyncio.sleep(0.1)
        await send(ref, range(40))
        await sim.stop("a")
        assert logged(caplog, "writer.write") == [40]
        assert ("uncertain" in caplog.text) == is_written


async def test_the_log_counts_casts_to_a_wrong_name(caplog: pytest.LogCaptureFixture) -> None:
    async with SimCluster(2) as sim:
        await send(sim["a"].ref(Writer, "nobody", on="b"), range(50), pause=0.1)
        await asyncio.sleep(1)
    assert sum(logged(caplog, "nobody.write")) == 2 * 50, "once on each node"
