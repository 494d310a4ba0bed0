"""Each function that reads frames finds what it looks for on this version of Python."""

import asyncio
import threading
import traceback

import pytest

from clusterkit.base.introspection import frames


def test_the_caller_is_found():
    def called():
        return frames.caller()

    place = called()
    assert (place.module, place.name, place.file) == (__name__, "test_the_caller_is_found", __file__)


def test_a_stack_ends_inside_the_given_function():
    def outer():
        return inner()

    def inner():
        frame = frames.current_frame()
        found = frames.is_inside(frame, {outer.__code__}), frames.is_inside(frame, {frames.caller.__code__})
        return [place.name for place in frames.stack_of(frame, inside=outer.__code__)], found

    assert outer() == (["inner"], (True, False))


def test_the_stack_of_another_thread_is_found():
    has_begun, may_end = threading.Event(), threading.Event()

    def parked():
        has_begun.set()
        may_end.wait()

    thread = threading.Thread(target=parked)
    thread.start()
    try:
        has_begun.wait()
        assert "parked" in [place.name for place in frames.stack_of(frames.frame_of_thread(thread.ident))]
        assert {"threading", __name__} <= frames.running_modules()
    finally:
        may_end.set()
        thread.join()


async def test_the_places_of_a_waiting_coroutine_and_its_object_are_found():
    class Worker:
        async def work(self):
            await asyncio.sleep(60)

    worker = Worker()
    task = asyncio.create_task(worker.work())
    await asyncio.sleep(0)
    assert [place.name for place in frames.waiting_places(task.get_coro())] == ["work", "sleep"]
    assert frames.self_of(task.get_coro()) is worker
    task.cancel()
    await asyncio.wait([task])
    assert frames.waiting_places(task.get_coro()) == []


def test_a_traceback_is_listed_and_shortened():
    with pytest.raises(RuntimeError) as caught:
        asyncio.get_running_loop()
    assert frames.places_of(caught.value)[0].module == __name__
    assert frames.without_modules(caught.value.__traceback__, __name__) is None
    assert frames.without_modules(caught.value.__traceback__, "other") is caught.value.__traceback__


def test_a_traceback_is_built_from_places():
    places = [("shop.views", "pay", "views.py", 7), ("shop.bank", "charge", "bank.py", 12)]
    error = ValueError().with_traceback(frames.traceback_through(places))
    assert [(place.module, place.file, place.line) for place in frames.places_of(error)] == [
        ("shop.views", "views.py", 7),
        ("shop.bank", "bank.py", 12),
    ]
    assert [summary.name for summary in traceback.extract_tb(error.__traceback__)] == ["pay", "charge"]
