"""The log of lost messages, once its node has closed."""

import asyncio

from clusterkit.core.kernel.losses import LossLog


async def test_each_loss_after_the_close_is_logged_at_once(caplog):
    losses = LossLog(asyncio.get_running_loop())
    losses.close()
    for reason in ("the first was killed", "the second was killed"):
        losses.add("a", "counter", "no_actor", reason)
        assert reason in caplog.messages[-1]
