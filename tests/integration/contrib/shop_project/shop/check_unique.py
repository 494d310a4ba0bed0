"""Unique and expiring tasks, and key functions that use the ORM, tested as a project would."""

import asyncio
from unittest import skipIf

import django
import pytest
from django.conf import settings
from django.test import TestCase, TransactionTestCase, override_settings

from clusterkit import ConfigError, Node, job
from clusterkit.testing import IsolatedJobs
from shop.models import Order
from shop.urls import node

if HAS_TASKS := django.VERSION >= (6, 0):
    from django.tasks import signals, task, task_backends
    from django.tasks.exceptions import InvalidTask

    @task
    def index(number, options=None):
        return [number, options]

    @task(takes_context=True)
    def notify(context, number, options=None):
        return context.attempt

    @task
    def report():
        pass


def is_shipped(number, *_, **__):
    return Order.objects.get(pk=number).shipped


@job(unique_key=is_shipped, concurrency_key=is_shipped)
def pack(number: int) -> None:
    pass


class KeyFunctions(TransactionTestCase):
    def setUp(self):
        self.queue = self.enterContext(IsolatedJobs())
        self.numbers = [Order.objects.create(shipped=shipped).pk for shipped in (True, True, False)]

    def check(self, handles):
        assert [handle.is_duplicate for handle in handles] == [False, True, False]
        assert [(info.key, info.unique_key) for info in self.queue.enqueued()] == [("True",) * 2, ("False",) * 2]

    def test_they_query_from_blocking_code(self):
        self.check([node.jobs.enqueue(pack, number) for number in self.numbers])
        with pytest.raises(Order.DoesNotExist):
            node.jobs.enqueue(pack, 0)

    async def test_they_query_from_async_code(self):
        async with Node("shop") as member:
            self.check([await member.jobs.enqueue(pack, number) for number in self.numbers])
            self.queue.clear()
            self.check(await member.jobs.enqueue_many(pack, zip(self.numbers)))


def backend(**options):
    return override_settings(TASKS={"default": {"BACKEND": settings.BACKEND, "OPTIONS": settings.GROUP | options}})


@skipIf(not HAS_TASKS, "needs Django's Tasks")
class Tasks(TestCase):
    def setUp(self):
        self.queue = self.enterContext(IsolatedJobs())

    @backend(unique=True)
    def test_a_duplicate_refers_to_the_waiting_task_and_sends_no_signal(self):
        announced = []

        def note(task_result, **_):
            announced.append(task_result.id)

        signals.task_enqueued.connect(note)
        first = index.enqueue(2**70, {"a": 1, 2: 2})
        again = index.using(priority=5).enqueue(options={"2": 2, "a": 1}, number=2**70)
        assert (first.is_duplicate, again.is_duplicate, again.id, again.task.priority) == (False, True, first.id, 0)
        others = [notify.enqueue(2**70, {"a": 1, 2: 2}), index.enqueue(1)]
        assert index.enqueue(1, None).id == others[1].id
        assert announced == [first.id, *(other.id for other in others)]
        assert len(self.queue.run()) == 3
        again.refresh()
        assert again.return_value == [2**70, {"a": 1, "2": 2}]
        assert not index.enqueue(1).is_duplicate

    @backend(unique_key="number", replace=True)
    def test_the_last_arguments_replace_those_of_the_waiting_task(self):
        results = [index.enqueue(7, "first"), index.enqueue(7, "last"), index.enqueue(None), index.enqueue(None)]
        assert [result.is_duplicate for result in results] == [False, True, False, False]
        assert notify.enqueue(7).id == notify.enqueue(number=7).id != results[0].id
        self.queue.run()
        assert index.get_result(results[0].id).return_value == [7, "last"]
        with pytest.raises(InvalidTask, match="no parameter 'number'"):
            report.enqueue()
        with pytest.raises(TypeError, match="do not fit the task"):
            index.enqueue()

    @backend(unique_key=is_shipped)
    def test_a_key_function_sees_the_transaction_of_the_caller(self):
        assert [notify.enqueue(Order.objects.create().pk).is_duplicate for _ in range(2)] == [False, True]

    @backend(expires=0.001)
    async def test_an_expired_task_has_failed_with_that_error(self):
        result = await index.aenqueue(1)
        while not result.is_finished:
            await asyncio.sleep(0.01)
            await result.arefresh()
        [error] = result.errors
        assert (result.status, result.attempts, error.exception_class.__name__) == ("FAILED", 0, "JobExpired")

    def test_invalid_options_are_refused(self):
        for options in ({"replace": True}, {"unique": "number"}, {"unique_key": 7}, {"expires": 0}):
            with backend(**options), pytest.raises(ConfigError):
                task_backends["default"]
