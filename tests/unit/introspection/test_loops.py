"""The private state of asyncio's own loop is where `loops` expects it."""

import asyncio
import contextvars
import socket

from clusterkit.base.introspection import loops


async def test_the_running_loop_is_found():
    loop = asyncio.get_running_loop()
    assert loops.running_loop() is loop
    assert await asyncio.to_thread(loops.running_loop) is None


async def test_the_current_task_can_be_left_and_entered():
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    loops.leave_task(loop, task)
    meanwhile = asyncio.current_task()
    loops.enter_task(loop, task)
    assert (meanwhile, asyncio.current_task()) == (None, task)


def test_ready_callbacks_and_timers_are_seen():
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        assert not loops.may_have_ready_callbacks(loop)
        loop.call_soon(int)
        timer = loop.call_later(60, int)
        assert (loops.may_have_ready_callbacks(loop), list(loops.timers_of(loop))) == (True, [timer])


async def test_a_handle_is_run():
    context, calls = contextvars.copy_context(), []
    handle = asyncio.Handle(calls.append, [1], asyncio.get_running_loop(), context)
    loops.run_callback(handle)
    assert calls == [1]


def test_the_loop_counts_a_cancelled_timer_that_is_marked_as_scheduled():
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        timer = asyncio.TimerHandle(0, int, (), loop)
        loops.mark_scheduled(timer, is_scheduled=True)
        timer.cancel()
        assert loop._timer_cancelled_count == 1


def test_watched_descriptors_and_paused_transports_are_listed():
    async def look():
        loop = asyncio.get_running_loop()
        ours, theirs = socket.socketpair()
        with theirs:
            assert loops.descriptors_of(loop) == []
            transport, _ = await loop.connect_accepted_socket(asyncio.Protocol, ours)
            reading = loops.descriptors_of(loop)
            transport.pause_reading()
            paused = loops.descriptors_of(loop)
            transport.close()
            await asyncio.sleep(0)
        return [[line.split()[0] for line in lines] for lines in (reading, paused)]

    assert asyncio.run(look()) == [["descriptor", "transport"], ["transport"]]
