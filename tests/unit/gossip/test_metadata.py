"""A node's metadata: independent keys, published when they change, and the work that runs before a leave."""

import asyncio
import logging
from dataclasses import dataclass

import pytest

from clusterkit.errors import ConfigError, UnsupportedPayload, UsageError
from clusterkit.gossip.metadata import Presence
from clusterkit.runtime import now
from clusterkit.values.message_types import message
from clusterkit.values.payload import decode


@message(name="tests.presence.Place")
@dataclass(frozen=True)
class Place:
    where: str


def test_metadata_is_published_only_when_it_changes() -> None:
    told: list[bytes] = []
    presence = Presence(told.append)
    presence.announce("zone", "x")
    presence.put("clusterkit.one", [1])
    presence.announce("zone", "x")
    assert [decode(each) for each in told] == [{"zone": "x"}, {"zone": "x", "clusterkit.one": [1]}]
    presence.announce("zone", None)
    presence.put("clusterkit.one", None)
    assert (presence.meta, presence.packed, told[-1]) == ({}, b"", b"")


def test_metadata_that_is_far_too_large_is_rejected_before_it_is_packed() -> None:
    presence, long = Presence(pytest.fail), "x" * (2 << 20)
    with pytest.raises(UsageError, match="at least 2,097,152 bytes"):
        presence.announce("large", long)
    with pytest.raises(UsageError, match="2097152 characters"):
        presence.announce(long, 1)
    presence.announce(long, None)
    assert presence.meta == {}


def test_invalid_metadata_is_rejected_and_changes_nothing() -> None:
    told: list[bytes] = []
    presence = Presence(told.append)
    presence.announce("zone", "x")
    with pytest.raises(UsageError, match="'large' makes the metadata 40.. bytes long; the maximum is 4096"):
        presence.announce("large", "x" * 4_080)
    with pytest.raises(UnsupportedPayload, match="zone"):
        presence.announce("zone", object())
    with pytest.raises(UnsupportedPayload, match="'zone' contains a message"):
        presence.announce("zone", [{"at": Place("x")}])
    presence.announce("zone", "x")
    for key in ("clusterkit.cache", 7):
        with pytest.raises(ConfigError, match="invalid metadata key"):
            presence.announce(key, 1)  # type: ignore[arg-type]
    assert (presence.meta, len(told)) == ({"zone": "x"}, 1)
    presence.announce("large", "x" * 4_070)


def test_failing_follower_does_not_affect_other_followers(caplog: pytest.LogCaptureFixture) -> None:
    presence = Presence(lambda _packed: None)
    heard: list[str] = []

    def fails(name: str) -> None:
        raise ValueError(name)

    end = presence.follow(fails)
    presence.follow(heard.append)
    presence.changed("a")
    end()
    presence.changed("b")
    assert (heard, caplog.text.count("ValueError: a"), "ValueError: b" in caplog.text) == (["a", "b"], 1, False)


async def test_work_before_a_leave_runs_concurrently_and_ends_at_the_deadline(caplog: pytest.LogCaptureFixture) -> None:
    presence = Presence(lambda _packed: None)
    await presence.hand_over(now() + 10.0)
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
        presence.before_leave(work)
    with caplog.at_level(logging.ERROR):
        await presence.hand_over(now() + 10.0)
    assert (sorted(done), "ValueError: cannot" in caplog.text) == (["one", "other"], True)
    presence.before_leave(stuck)
    end = presence.before_leave(stuck)
    await presence.hand_over(now() + 0.05)
    assert done[-1] == "stuck"
    end()
