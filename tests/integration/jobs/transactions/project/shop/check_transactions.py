"""The project's own tests, which ``manage.py test`` runs."""

# ruff: noqa: PT027 - the project does not use pytest

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from unittest import skipIf
from unittest.mock import patch

import django
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.core.exceptions import PermissionDenied
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.db import connection, connections, transaction
from django.db.models.signals import post_delete
from django.http import HttpResponse
from django.test import SimpleTestCase, TestCase, TransactionTestCase, modify_settings, override_settings
from django.urls import path

from clusterkit import ConfigError, Node, UsageError, current_job, job
from clusterkit.contrib.django.outbox.models import Entry
from clusterkit.jobs.running.step_arguments import digests_of
from clusterkit.testing import IsolatedJobs
from shop import tasks
from shop.tasks import after, at_once, enqueues_another, inside, inside_other, node, undecided

needs_tasks = skipIf(django.VERSION < (6, 0), "needs Django 6")


def roll_back(alias="default"):
    transaction.set_rollback(True, using=alias)


def place_order(request, order):
    node.jobs.enqueue(undecided, order)
    if order == "declined":
        raise PermissionDenied
    return HttpResponse()


urlpatterns = [path("<order>", place_order)]


class OnlyDefault:
    def allow_migrate(self, alias, app_label, **hints):
        return alias == "default"


class WithQueue:
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.queue = self.enterContext(IsolatedJobs())

    def values(self):
        return [info.args[0] for info in self.queue.enqueued()]

    def ran(self):
        return sorted(info.result for info in self.queue.run())


class RealTransactions(WithQueue, TransactionTestCase):
    def test_only_what_is_committed_runs(self):
        for function in (undecided, after, inside):
            node.jobs.enqueue(function, "outside")
            with transaction.atomic():
                node.jobs.enqueue(function, "rolled back")
                roll_back()
            with transaction.atomic():
                handle = node.jobs.submit(function, ["kept"])
                with suppress(KeyError), transaction.atomic():
                    node.jobs.enqueue(function, "savepoint")
                    raise KeyError
                node.jobs.enqueue_many(function, [("one",), ("two",)])
            with transaction.atomic(using="other"):
                node.jobs.enqueue(function, "other rolled back")
                roll_back("other")
            with transaction.atomic(using="other"):
                node.jobs.enqueue(function, "other")
            assert self.ran() == ["kept", "one", "other", "outside", "two"]
            assert handle.result(60) == "kept"

    def test_a_job_is_checked_and_packed_during_the_call_and_stored_after_the_commit(self):
        with transaction.atomic():
            node.jobs.enqueue(after, changing := [1])
            changing.append(2)
            with self.assertRaises(TypeError):
                node.jobs.enqueue(after)
            assert self.values() == []
        assert self.values() == [[1]]

    def test_on_commit_waits_for_all_open_databases(self):
        for failing in ("default", "other", None):
            with transaction.atomic():
                with transaction.atomic(using="other"):
                    node.jobs.enqueue(undecided, failing)
                    transaction.set_rollback(failing == "other", using="other")
                assert self.values() == []
                transaction.set_rollback(failing == "default")
        assert self.values() == [None]

    def test_an_alias_or_a_connection_selects_the_database(self):
        with transaction.atomic():
            with transaction.atomic(using="other"):
                node.jobs.enqueue(inside, "default is preferred")
                node.jobs.enqueue(inside_other, "by alias")
                node.jobs.submit(undecided, ["given"], connection=connections["other"])
                node.jobs.submit(inside_other, ["overridden"], connection=connection)
            roll_back()
        assert self.ran() == ["by alias", "given"]

    def test_the_background_loop_does_not_ask_the_thread_that_waits_for_it(self):
        def view():
            with transaction.atomic():
                node.run(lambda member: asyncio.wait_for(member.jobs.enqueue(after, "now"), 20))
                roll_back()

        async_to_sync(sync_to_async(view))()
        assert self.values() == ["now"]

    def test_a_job_on_the_loop_of_a_test_uses_the_handle_of_a_committed_job(self):
        @job
        def parent():
            with transaction.atomic():
                handle = current_job().sync.jobs.enqueue(after, "child")
            return handle.info().args

        node.jobs.enqueue(parent)
        results = [info.result for info in async_to_sync(self.queue.arun)()]
        assert sorted(results, key=str) == [["child"], "child"]  # the child has its own pool, and may end first

    def test_manual_transactions(self):
        transaction.set_autocommit(False)
        try:
            for value, end in (("rolled back", transaction.rollback), ("kept", transaction.commit)):
                node.jobs.enqueue(inside, value)
                end()
        finally:
            transaction.set_autocommit(True)
        assert self.ran() == ["kept"]

    def test_a_caller_that_has_only_the_name_of_a_job_is_told_how_to_store_it_immediately(self):
        with transaction.atomic():
            self.assertRaisesRegex(UsageError, r"@job\(name=", node.jobs.enqueue("remote", 1).info)
            stub = job(name="remote", enqueue_on_commit=False)(lambda value: None)
            assert node.jobs.enqueue(stub, 2).info().name == "remote"
            roll_back()
        assert self.values() == [2]

    def test_on_commit_is_refused_where_django_reports_no_commit(self):
        transaction.set_autocommit(False)
        try:
            for block in (nullcontext(), transaction.atomic()):
                with block:
                    for function in (undecided, after):
                        with self.assertRaisesRegex(UsageError, "autocommit.*'default'"):
                            node.jobs.enqueue(function, 1)
                    node.jobs.enqueue(at_once, 2)
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)
        assert self.values() == [2, 2]

    def test_savepoints_that_are_made_by_hand(self):
        for function in (after, inside):
            with transaction.atomic():
                node.jobs.enqueue(function, "before")
                outer = transaction.savepoint()
                with transaction.atomic():
                    node.jobs.enqueue(function, "rolled back")
                transaction.savepoint_rollback(outer)
                node.jobs.enqueue(function, "rolled back again")
                transaction.savepoint_rollback(outer)
                node.jobs.enqueue(function, "kept")
                transaction.savepoint_rollback(transaction.savepoint())
                transaction.savepoint_commit(outer)
            assert self.ran() == ["before", "kept"]

    def test_async_code_inside_a_block(self):
        async def enqueue(value):
            async with Node("shop") as member:
                await member.jobs.enqueue(after, f"after {value}")
                await member.jobs.enqueue(undecided, f"by default {value}")
                await member.jobs.enqueue(inside, f"inside {value}")
                await member.jobs.submit(undecided, [f"given {value}"], connection=connection)

        for value in ("rolled back", "kept"):
            with transaction.atomic():
                async_to_sync(enqueue)(value)
                transaction.set_rollback(value != "kept")
        assert self.ran() == ["after kept", "by default kept", "given kept", "inside kept"]

    def test_only_a_job_that_says_so_survives_a_rollback(self):
        with self.assertNoLogs("clusterkit.jobs", "WARNING"), transaction.atomic():
            node.jobs.enqueue(at_once, 1)
            node.jobs.enqueue(undecided, 2)
            node.jobs.enqueue("by name", 3)
            roll_back()
        assert self.values() == [1]

    @override_settings(ROOT_URLCONF=__name__)
    def test_atomic_requests_with_wsgi_and_asgi(self):
        with patch.dict(connections.settings["default"], ATOMIC_REQUESTS=True):
            for get in (self.client.get, async_to_sync(self.async_client.get)):
                assert [get(f"/{order}").status_code for order in ("declined", "paid")] == [403, 200]
        assert self.values() == ["paid", "paid"]

    def test_a_handle_cannot_be_used_inside_its_transaction_except_by_another_thread(self):
        async def wait(function):
            async with Node("shop") as member:
                with self.assertRaisesRegex(UsageError, "'default' commits"):
                    await (await member.jobs.enqueue(function, "async")).result(60)

        for function in (undecided, inside):
            with transaction.atomic():
                async_to_sync(wait)(function)
                roll_back()
            with transaction.atomic():
                handle = node.jobs.enqueue(function, 1)
                for use in (handle.result, handle.info, handle.cancel, handle.watch().__next__):
                    self.assertRaisesRegex(UsageError, "'default' commits", use)
                if function is undecided:
                    with ThreadPoolExecutor() as pool:
                        assert isinstance(pool.submit(handle.result, 0.1).exception(), TimeoutError)
            assert self.ran() == [1]
            with transaction.atomic():
                assert handle.result(60) == 1

    def test_an_async_view_follows_the_transaction_in_its_own_thread(self):
        async def view(error):
            async with Node("shop") as member, ThreadSensitiveContext():
                await sync_to_async((block := transaction.atomic()).__enter__)()
                await member.jobs.enqueue(undecided, bool(error))
                await sync_to_async(block.__exit__)(error, None, None)
                await sync_to_async(connections.close_all)()

        for error in (KeyError, None):
            asyncio.run(view(error))
        assert self.values() == [False]

    def test_a_blocking_view_may_wait_for_a_coroutine_that_enqueues(self):
        async def enqueue(value):
            async with Node("shop") as member, asyncio.timeout(30):
                await member.jobs.enqueue(undecided, value)

        def view(loop):
            asyncio.run_coroutine_threadsafe(enqueue("on the server's loop"), loop).result()
            asyncio.run(enqueue("on its own loop"))

        async def handler():
            async with ThreadSensitiveContext():
                await sync_to_async(view)(asyncio.get_running_loop())

        asyncio.run(handler())
        async_to_sync(handler)()  # as behind blocking middleware
        assert sorted(self.values()) == ["on its own loop"] * 2 + ["on the server's loop"] * 2

    def test_other_coroutines_do_not_need_djangos_thread(self):
        async def outliving():
            await has_returned.wait()
            await member.jobs.enqueue(undecided, "after its view")

        async def view():
            return asyncio.ensure_future(outliving())

        async def main():
            async with member:
                task = await sync_to_async(async_to_sync(view))()
                has_returned.set()
                await task
                busy = asyncio.ensure_future(sync_to_async(is_enqueued.wait)(30))
                await asyncio.sleep(0)
                await member.jobs.enqueue(undecided, "beside a busy thread")
                is_enqueued.set()
                assert await busy

        member, has_returned, is_enqueued = Node("shop"), asyncio.Event(), threading.Event()
        asyncio.run(main())
        assert self.values() == ["after its view", "beside a busy thread"]

    def test_a_duplicate_is_reported_outside_a_transaction_and_cancelled_after_one(self):
        for function in (tasks.unique_after, tasks.unique_inside):
            first, second = node.jobs.enqueue(function, 1), node.jobs.enqueue(function, 1)
            assert (second.id, second.is_duplicate) == (first.id, True)
            with transaction.atomic():
                third = node.jobs.enqueue(function, 1)
            assert self.ran() == [1]
            assert (third.info().state, first.id in third.info().error) == ("cancelled", True)

    async def test_async_code_outside_a_transaction_enqueues_as_usual(self):
        async with Node("shop") as member:
            for function in (tasks.unique_after, tasks.unique_inside):
                handles = [await member.jobs.enqueue(function, 1) for _ in range(2)]
                assert [handle.is_duplicate for handle in handles] == [False, True]

    def test_rows_cause_no_signals(self):
        post_delete.connect(receive := lambda sender, **_: self.fail(sender))
        self.addCleanup(post_delete.disconnect, receive)
        with transaction.atomic():
            node.jobs.enqueue(inside, 1)
        assert self.ran() == [1]

    def test_an_eager_job_runs_after_the_commit(self):
        self.doCleanups()
        with IsolatedJobs(eager=True):
            for function in (after, inside):
                with transaction.atomic():
                    handle = node.jobs.enqueue(function, 1)
                assert handle.info().state == "done"

    def test_mistakes_are_named(self):
        with self.assertRaisesRegex(UsageError, "not in a transaction"):
            node.jobs.submit(undecided, [1], connection=connection)
        with self.assertRaisesRegex(ConfigError, "alias of DATABASES"):
            node.jobs.enqueue(job(name="typo", enqueue_in_transaction="typo")(lambda: None))
        with transaction.atomic(using="other"):
            with (
                override_settings(DATABASE_ROUTERS=[OnlyDefault()]),
                self.assertRaisesRegex(ConfigError, "allow_migrate"),
            ):
                node.jobs.enqueue(inside, 1)
            without = modify_settings(INSTALLED_APPS={"remove": "clusterkit.contrib.django.outbox"})
            with without, self.assertRaisesRegex(ConfigError, "INSTALLED_APPS"):
                node.jobs.enqueue(inside, 1)
            with self.assertRaisesRegex(UsageError, "copy"):
                node.jobs.submit(undecided, [1], connection=connections["other"].copy())

    @needs_tasks
    def test_tasks(self):
        from django.tasks.signals import task_enqueued  # noqa: PLC0415 - of Django 6

        def receive(task_result, **_):
            announced.append(task_result.id)

        task_enqueued.connect(receive)
        for backend in ("default", "after", "inside"):
            task, announced = tasks.plain_task.using(backend=backend, priority=5), []
            with transaction.atomic():
                task.enqueue("rolled back")
                roll_back()
            with transaction.atomic():
                result = async_to_sync(task.aenqueue)("kept")
                assert announced == []
            assert announced == [result.id]
            result.refresh()
            assert (result.status, result.args, task.get_result(result.id).task.priority) == ("READY", ["kept"], 5)
            assert self.ran() == ['"kept"']
            result.refresh()
            assert result.return_value == "kept"

    @needs_tasks
    def test_the_result_of_a_task_says_that_it_waits_for_the_commit(self):
        from django.tasks.exceptions import TaskResultDoesNotExist  # noqa: PLC0415 - of Django 6

        with transaction.atomic():
            result = tasks.plain_task.enqueue("kept")
            for refresh in (result.refresh, async_to_sync(result.arefresh)):
                self.assertRaisesRegex(TaskResultDoesNotExist, "enqueue_on_commit=False", refresh)
        result.refresh()

    @needs_tasks
    def test_the_system_check_names_the_missing_application(self):
        call_command("check")
        without = modify_settings(INSTALLED_APPS={"remove": "clusterkit.contrib.django.outbox"})
        with without, self.assertRaisesRegex(SystemCheckError, "'inside'.*INSTALLED_APPS"):
            call_command("check")


class InsideATestCase(WithQueue, TestCase):
    def test_the_blocks_of_the_test_are_no_transaction(self):
        with self.assertNoLogs("clusterkit.jobs", "WARNING"):
            for function in (undecided, after, inside, enqueues_another):
                node.jobs.enqueue(function, function.__name__)
        assert self.values() == ["undecided", "after", "inside", "enqueues_another"]
        assert len(self.queue.run()) == 5

    def test_the_queue_sees_rows_although_nothing_is_committed(self):
        for value in ("rolled back", "kept"):
            with transaction.atomic():
                node.jobs.enqueue(inside, value)
                transaction.set_rollback(value != "kept")
        assert self.values() == ["kept"]
        assert self.ran() == ["kept"]

    async def test_an_async_test(self):
        async with Node("shop") as member:
            await member.jobs.submit(undecided, ["async"], connection=connection)
        assert [info.result for info in await self.queue.arun()] == ["async"]

    def test_on_commit_needs_the_callbacks(self):
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            handle = node.jobs.enqueue(undecided, 1)
        assert self.ran() == [1]
        with transaction.atomic():
            assert handle.result(60) == 1
            held = node.jobs.enqueue(undecided, 2)
        with self.assertRaisesRegex(UsageError, "captureOnCommitCallbacks"):
            held.result(60)


class WithoutADatabase(SimpleTestCase):
    def test_the_steps_of_a_job_compare_models_by_their_primary_keys(self):
        first, again, other = digests_of([Entry(pk="1", mark="a"), Entry(pk="1", mark="b"), Entry(pk="2")]).split()
        assert first == again != other

    def test_the_queue_makes_no_query(self):
        with IsolatedJobs() as queue:
            node.jobs.enqueue(inside, 1)
            assert len(queue.run()) == 1
