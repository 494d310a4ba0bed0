"""Eager jobs and tasks, tested as a project would, with `clusterkit.testing.django_runner.JobsRunner`."""

from functools import partial
from unittest import skipIf

import django
import pytest
from django.db import IntegrityError, transaction
from django.test import TestCase, TransactionTestCase

from clusterkit import Node, current_job, job
from clusterkit.testing import IsolatedJobs
from shop import tasks
from shop.models import Order
from shop.urls import node


def is_shipped(order):
    return Order.objects.get(pk=order.pk).shipped


@job
def create(number):
    Order.objects.create(pk=number)


@job
async def ship_both(first, second):
    await current_job().step("first", tasks.ship, first)
    await current_job().node.jobs.enqueue(tasks.in_thread, second)


class Committed(TransactionTestCase):
    def test_a_job_leaves_the_connection_of_its_caller_as_it_is(self):
        with self.assertNumQueries(2):
            node.jobs.enqueue(tasks.in_thread, Order.objects.create().pk)


class Jobs(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.shipped = Order.objects.create()
        node.jobs.enqueue(tasks.in_process, cls.shipped.pk, id="ship")

    def test_a_job_sees_the_transaction_of_the_test_and_earlier_ids_are_free(self):
        order = Order.objects.create()
        node.jobs.enqueue(tasks.in_thread, order.pk, id="ship")
        assert is_shipped(order)
        assert is_shipped(self.shipped)

    def test_a_job_runs_with_the_callbacks_of_a_commit(self):
        order = Order.objects.create()
        with self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(partial(node.jobs.enqueue, tasks.in_thread, order.pk, id="ship"))
            assert not is_shipped(order)
        assert is_shipped(order)

    def test_an_async_job_sees_the_transaction_too(self):
        orders = [Order.objects.create() for _ in range(3)]
        node.jobs.enqueue(tasks.on_loop, orders[0].pk)
        node.jobs.enqueue(ship_both, orders[1].pk, orders[2].pk)
        assert all(map(is_shipped, orders))

    async def test_the_jobs_of_an_async_test_see_it(self):
        async with Node("shop") as cluster:
            for function in (tasks.in_thread, tasks.on_loop):
                handle = await cluster.jobs.enqueue(function, (await Order.objects.acreate()).pk)
                assert await handle.result() == 1

    def test_the_error_that_breaks_the_transaction_is_raised_and_not_that_of_a_retry(self):
        with pytest.raises(IntegrityError):
            node.jobs.enqueue(create, self.shipped.pk)

    def test_a_test_can_collect_jobs_instead(self):
        order = Order.objects.create()
        with IsolatedJobs() as queue:
            node.jobs.enqueue(tasks.in_thread, order.pk)
            assert not is_shipped(order)
            assert [info.result for info in queue.run()] == [1]


@skipIf(django.VERSION < (6, 0), "needs Django's Tasks")
class Tasks(TestCase):
    def test_a_task_has_finished_and_its_signals_are_in_order(self):
        from django.tasks import signals  # noqa: PLC0415 - only in Django 6

        seen = []

        def note(signal, **_):
            seen.append(signal)

        for signal in (expected := [signals.task_enqueued, signals.task_started, signals.task_finished]):
            signal.connect(note)
        assert tasks.plain_task.enqueue(Order.objects.create().pk).return_value == 1
        assert seen == expected

    async def test_an_async_task_from_async_code(self):
        order = await Order.objects.acreate()
        assert (await tasks.async_task.aenqueue(order.pk)).return_value == 1

    def test_the_exception_of_a_task_reaches_the_test(self):
        with pytest.raises(ValueError, match="expected a number"):
            tasks.plain_task.enqueue("none")
