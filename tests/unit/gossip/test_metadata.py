"""A node's metadata: independent keys, published when they change, and the work that runs before a leave."""

import asyncio
import logging
from dataclasses import dataclass

import pytest

from clusterkit.core.gossip.metadata import OwnMetadata
from clusterkit.core.values.message_types import message
from clusterkit.core.values.payload import decode
from clusterkit.errors import ConfigError, UnsupportedPayload, UsageError
from clusterkit.runtime import now


@message(name="tests.presence.Place")
@dataclass(frozen=True)
class Place:
    where: str


def test_metadata_is_published_only_when_it_changes() -> None:
    told: list[bytes] = []
    own = OwnMetadata(told.append)
    own.announce("zone", "x")
    own.put("clusterkit.one", [1])
    own.announce("zone", "x")
    assert [decode(each) for each in told] == [{"zone": "x"}, {"zone": "x", "clusterkit.one": [1]}]
    own.announce("zone", None)
    own.put("clusterkit.one", None)
    assert (own.meta, own.packed, told[-1]) == ({}, b"", b"")


def test_metadata_that_is_far_too_large_is_rejected_before_it_is_packed() -> None:
    own, long = OwnMetadata(pytest.fail), "x" * (2 << 20)
    with pytest.raises(UsageError, match=r"at least 2,097,1\d\d bytes"):
        own.announce("large", long)
    with pytest.raises(UsageError, match="2097152 characters"):
        own.announce(long, 1)
    own.announce(long, None)
    assert own.meta == {}


def test_invalid_metadata_is_rejected_and_changes_nothing() -> None:
    told: list[bytes] = []
    own = OwnMetadata(told.append)
    own.announce("zone", "x")
    with pytest.raises(UsageError, match="'large' makes the metadata 40.. bytes long; the maximum is 4096"):
        own.announce("large", "x" * 4_080)
    with pytest.raises(UnsupportedPayload, match="zone"):
        own.announce("zone", object())
    with pytest.raises(UnsupportedPayload, match="'zone' contains a message"):
        own.announce("zone", [{"at": Place("x")}])
    own.announce("zone", "x")
    for key in ("clusterkit.cache", 7):
        with pytest.raises(ConfigError, match="invalid metadata key"):
            own.announce(key, 1)  # type: ignore[arg-type]
    assert (own.meta, len(told)) == ({"zone": "x"}, 1)
    own.announce("large", "x" * 4_070)


def test_failing_follower_does_not_affect_other_followers(caplog: pytest.LogCaptureFixture) -> None:
    own = OwnMetadata(lambda _packed: None)
    heard: list[str] = []

    def fails(name: str) -> None:
        raise ValueError(name)

    end = own.follow(fails)
    own.follow(heard.append)
    own.changed("a")
    end()
    own.changed("b")
    assert (heard, caplog.text.count("ValueError: a"), "ValueError: b" in caplog.text) == (["a", "b"], 1, False)


async def test_work_before_a_leave_runs_concurrently_and_ends_at_the_deadline(caplog: pytest.LogCaptureFixture) -> None:
    own = OwnMetadata(lambda _packed: None)
    await own.hand_over(now() + 10.0)
    done: list[str] = []
    first, second = asyncio.Event(), asyncio.Event()

    async def one(deadline: float) -> None:
        first.set()
        await second.wait()
        done.append("one")

    async def other(deadline: float) -> None:
        second.set()
        await first.wait()
        done.append("other")

    async def stuck(deadline: float) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            done.append("stuck")

    async def fails(deadline: float) -> None:
        raise ValueError("cannot")

    for work in (one, other, fails):
        own.before_leave(work)
    with caplog.at_level(logging.ERROR):
        await own.hand_over(now() + 10.0)
    assert (sorted(done), "ValueError: cannot" in caplog.text) == (["one", "other"], True)
    own.before_leave(stuck)
    end = own.before_leave(stuck)
    await own.hand_over(now() + 0.05)
    assert done[-1] == "stuck"
    end()
