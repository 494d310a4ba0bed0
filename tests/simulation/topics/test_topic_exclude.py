"""Publishing to everyone except the sender."""

import pytest

from clusterkit import UsageError
from clusterkit.testing import SimCluster, simulate


def test_only_the_excluded_subscription_misses_a_message():
    async def main():
        async with SimCluster(2) as cluster:
            here, there = cluster["a"].topic("room", history=5), cluster["b"].topic("room")
            async with here.subscribe() as sender, there.subscribe() as far:
                assert (await here.publish(1, exclude=sender)).reached == ("b",)
                async with here.subscribe() as near:
                    here.publish_nowait(2, exclude=sender)
                    await here.publish(3)
                    for messages in (near, far):
                        assert [(await anext(messages)).value for _ in range(3)] == [1, 2, 3]
                assert (await anext(sender)).value == 3
                for wrong in (far, "a", True):
                    with pytest.raises(UsageError, match="exclude"):
                        await here.publish(4, exclude=wrong)
            await here.publish(5, exclude=sender)  # it has ended

    simulate(main, seed=1)
