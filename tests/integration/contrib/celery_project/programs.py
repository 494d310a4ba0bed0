"""Programs that hold for Celery and for the adapter. As a script, it runs them and writes their failures to a file."""

# ruff: noqa: DTZ001

import enum
import json
import random
import time
import traceback
import unittest
from datetime import UTC, date, datetime, timedelta, timezone
from datetime import time as time_of_day
from decimal import Decimal
from pathlib import Path
from unittest import mock
from uuid import UUID, uuid4

import api
import tasks
from tasks import Declined, runs

TIMEOUT = 60
raises = unittest.TestCase().assertRaises


def wait_for(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def outcome(result):
    wait_for(result.ready)
    return result.get(TIMEOUT, propagate=False)


def failure(result):
    error = outcome(result)
    assert result.state == "FAILURE"
    with raises(type(error)):
        result.get()
    return type(error), error.args


def check_a_result_has_an_id_a_state_and_a_value():
    result = tasks.add.delay(2, y=3)
    assert result.get(timeout=TIMEOUT) == 5
    assert (result.state, result.ready(), UUID(result.id).version, str(result)) == ("SUCCESS", True, 4, result.id)
    assert api.AsyncResult(result.id).get(TIMEOUT) == 5
    assert api.AsyncResult(result.id) == result


def check_a_task_looks_like_its_function():
    assert (tasks.add.name, tasks.echo.name, tasks.decorated.name) == ("tasks.add", "renamed", "tasks.decorated")
    assert (tasks.add.__name__, tasks.add.__doc__) == ("add", "Add two numbers.")
    assert (tasks.add.max_retries, tasks.add.default_retry_delay, tasks.add.ignore_result) == (3, 180, False)
    assert random.randint(0, tasks.insist.default_retry_delay) == 0


def check_an_unknown_id_is_pending():
    result = api.AsyncResult(str(uuid4()))
    assert (result.state, result.ready()) == ("PENDING", False)
    with raises(api.TimeoutError):
        result.get(timeout=0.1)


def check_a_direct_call_runs_here_and_converts_nothing():
    assert tasks.add(2, 3) == 5
    assert tasks.echo({1: (2,)})[1] == {1: (2,)}
    assert tasks.unstorable() == {1, 2}
    assert tasks.ignored("direct") is not None
    assert tasks.identify() == ["tasks.identify", None, 0]


def check_a_direct_call_is_not_retried():
    with raises(api.Retry):
        tasks.insist("direct-retry")
    with raises(Declined):
        tasks.insist("direct-retry", reason="no")
    with raises(KeyError):
        tasks.flaky("direct-flaky", 1)
    assert (runs("direct-retry"), runs("direct-flaky")) == (["None 0", "None 0"], ["ran"])


def check_a_bound_task_knows_its_request():
    result = tasks.identify.apply_async(task_id="chosen")
    assert result.id == "chosen"
    assert outcome(result) == ["tasks.identify", "chosen", 0]


def check_the_id_of_an_ended_task_can_be_used_again():
    outcome(tasks.record.apply_async(["again"], task_id="again"))
    tasks.record.apply_async(["again"], task_id="again")
    wait_for(lambda: len(runs("again")) == 2)


def check_the_number_of_arguments_is_checked_at_once():
    for call in (tasks.add.delay, lambda: tasks.add.delay(1, 2, 3), lambda: tasks.add.apply_async([1], {"z": 1})):
        with raises(TypeError):
            call()
    with raises(TypeError):
        tasks.echo.apply_async("x")


def check_annotations_are_not_enforced():
    assert outcome(tasks.add.delay("a", "b")) == "ab"


def check_arguments_may_have_the_names_of_options():
    assert outcome(tasks.keywords.delay(id=1, delay=2, queue=3, countdown=4)) == [1, 2, {"queue": 3, "countdown": 4}]


def check_a_decorator_may_supply_arguments():
    assert outcome(tasks.decorated.delay(7)) == ["connection", 7]


def check_values_keep_their_types():
    berlin = datetime(2030, 1, 2, 0, 30, tzinfo=timezone(timedelta(hours=1)))
    values = [None, True, 1.5, "é", b"\xff", uuid4(), Decimal("1.10"), date(2030, 1, 2), time_of_day(3, 4), 2**70]
    values += [datetime(2030, 1, 2, 3), datetime(2030, 1, 2, tzinfo=UTC), berlin, str(uuid4()), ["uuid", "list"], []]
    values.append({"nested": [{"all": values.copy()}]})
    for value, result in [(value, tasks.echo.delay(value)) for value in values]:
        seen, returned = outcome(api.AsyncResult(result.id))
        assert seen == repr(returned) == repr(value), (value, seen, returned)
    assert repr(outcome(tasks.add.delay(x=Decimal("1.10")))) == "Decimal('2.10')"


def check_values_are_converted_as_by_json():
    class Money:
        def __json__(self):
            return {"cents": 5}

    size, level = enum.StrEnum("Size", "small"), enum.IntEnum("Level", "low")
    sent = [(1, (2,)), {1: "a", None: "b", 2.5: "c", False: "d"}, size.small, level.low, Money()]
    arrived = [[1, [2]], {"1": "a", "null": "b", "2.5": "c", "false": "d"}, "small", 1, {"cents": 5}]
    assert outcome(tasks.echo.delay(sent)) == [repr(arrived), arrived]


def check_other_values_are_refused():
    loop = []
    loop.append(loop)
    for value in ({1}, object(), [timedelta(1)], {(1, 2): 3}, {uuid4(): 1}, enum.Enum("Plain", "a").a, Path(), loop):
        with raises(api.EncodeError):
            tasks.echo.delay(value)
    assert failure(tasks.unstorable.delay())[0] is api.EncodeError


def check_a_failure_is_not_retried_and_get_raises_it():
    assert failure(tasks.fail.delay("own", "own")) == (Declined, ("card", 7))
    assert failure(tasks.fail.delay("key", "key")) == (KeyError, ("sku",))
    assert failure(tasks.fail.delay("os", "os")) == (FileNotFoundError, (2, "gone"))
    assert failure(tasks.fail.delay("long", "long")) == (ValueError, ("x\ny",))
    assert runs("own") == ["ran"]


def check_an_ignored_result_is_none_at_once():
    assert tasks.ignored.apply_async(["never"], countdown=3_600).get() is None
    tasks.ignored.delay("ignored")
    wait_for(lambda: runs("ignored"))


def check_countdown_and_eta_delay_a_task():
    soon = datetime.now(UTC) + timedelta(seconds=1)
    options = [{"countdown": 1}, {"eta": soon}, {"eta": soon.isoformat()}, {"eta": soon.replace(tzinfo=None)}]
    options.append({"countdown": 1, "eta": soon + timedelta(days=1)})
    for result in [tasks.clock.apply_async(**given) for given in options]:
        assert outcome(result) >= soon.timestamp() - 0.01
    later = tasks.clock.apply_async(countdown=3_600)
    with raises(api.TimeoutError):
        later.get(timeout=0.1)
    assert later.state == "PENDING"


def check_a_time_in_the_past_means_now():
    for options in ({"countdown": -5}, {"countdown": 0}, {"eta": datetime(2020, 1, 1, tzinfo=UTC)}):
        assert outcome(tasks.add.apply_async((1,), **options)) == 2


def check_a_task_expires_counted_from_the_call():
    for options in ({"expires": -1}, {"expires": datetime(2020, 1, 1, tzinfo=UTC)}, {"countdown": 1, "expires": 0.9}):
        result = tasks.fail.apply_async(["expired", "own"], **options)
        assert isinstance(outcome(result), api.TaskRevokedError)
        assert result.state == "REVOKED"
    assert runs("expired") == []
    assert outcome(tasks.add.apply_async([1], expires=3_600, countdown=0.1)) == 2


def check_a_worker_takes_only_its_queues():
    waiting = [tasks.unattended.delay(), tasks.add.apply_async([1], queue="unattended")]
    assert outcome(tasks.unattended.apply_async(queue="mail")) == "ran"
    assert outcome(tasks.add.delay(1)) == 2
    assert [result.state for result in waiting] == ["PENDING", "PENDING"]


def check_a_task_calls_and_enqueues_others():
    direct, *ids = outcome(tasks.spawn.delay(10))
    assert direct == ["tasks.identify", None, 0]
    assert [outcome(api.AsyncResult(task_id)) for task_id in ids] == [11, 12]


def check_a_task_may_return_the_result_of_delay():
    (task_id, parent), children = outcome(tasks.hand_over.delay(10))
    assert (outcome(api.AsyncResult(task_id)), parent, children) == (11, None, None)


def check_a_worker_finds_the_tasks_in_a_class():
    assert tasks.Mailer.send.name == "tasks.send"
    assert outcome(tasks.Mailer.send.delay("ada")) == "sent to ada"
    assert outcome(tasks.Mailer().send_in_time.delay("bob")) == "sent to bob"


def check_a_retry_keeps_the_id_and_counts():
    result = tasks.insist.delay("counted", until=2)
    assert outcome(result) == 2
    assert runs("counted") == [f"{result.id} {retries}" for retries in range(3)]


def check_three_retries_are_the_default():
    assert failure(tasks.insist.delay("bare"))[0] is api.MaxRetriesExceededError
    assert failure(tasks.insist.delay("reason", reason="no")) == (Declined, ("no",))
    assert (len(runs("bare")), len(runs("reason"))) == (4, 4)
    assert outcome(tasks.resign.delay()) == ["resigned", 1, 1]


def check_none_keeps_the_arguments_of_a_retry():
    assert outcome(tasks.insist.delay("same", until=1, args=None, kwargs=None)) == 1


def check_the_limit_can_be_changed():
    assert outcome(tasks.tireless.delay()) == 6
    assert outcome(tasks.insist.delay("more", until=5, max_retries=5)) == 5
    assert failure(tasks.insist.delay("none", max_retries=0))[0] is api.MaxRetriesExceededError
    assert len(runs("none")) == 1


def check_a_retry_that_is_caught_still_happens():
    tasks.swallow.delay("caught")
    wait_for(lambda: runs("caught") == ["0", "1"])


def check_a_task_that_waits_for_its_retry_says_so():
    result = tasks.patient.delay()
    wait_for(lambda: result.state == "RETRY")
    assert not result.ready()


def check_listed_exceptions_are_retried():
    assert outcome(tasks.flaky.delay("recovers", 2)) == "done"
    assert failure(tasks.flaky.delay("hopeless", 9)) == (KeyError, (3,))
    assert failure(tasks.flaky.delay("unlisted", 9, is_listed=False)) == (Declined, ())
    assert len(runs("unlisted")) == 1


def check_a_backoff_replaces_the_default_delay():
    assert failure(tasks.backing_off.delay("backoff")) == (Declined, (2,))


def check_a_soft_time_limit_can_be_caught():
    assert outcome(tasks.tidy.delay()) == "cleaned up"
    assert failure(tasks.untidy.delay())[0] is api.SoftTimeLimitExceeded


def check_a_time_limit_ends_a_task_without_a_retry():
    failure(tasks.stuck.delay("stuck"))
    assert len(runs("stuck")) <= 1  # on a busy machine the limit may come first


def check_methods_can_be_patched():
    with mock.patch("tasks.add.delay") as delay:
        tasks.add.delay(1, y=2)
        assert outcome(tasks.echo.delay(1)) == ["1", 1]
    delay.assert_called_once_with(1, y=2)
    with mock.patch.object(tasks.add, "apply_async") as apply_async:
        tasks.add.delay(1, y=2)
    apply_async.assert_called_once_with((1,), {"y": 2})
    with mock.patch("tasks.insist.retry", side_effect=api.Retry()) as retry, raises(api.Retry):
        tasks.insist("patched", countdown=5)
    retry.assert_called_once_with(exc=None, countdown=5)
    assert outcome(tasks.add.delay(1)) == 2


def check_patches_may_have_autospec():
    with mock.patch("tasks.add.delay", autospec=True) as delay:
        tasks.add.delay(1, y=2)
    delay.assert_called_once_with(1, y=2)
    with mock.patch("tasks.identify", autospec=True) as identify:
        tasks.identify.apply_async(countdown=2)
    identify.apply_async.assert_called_once_with(countdown=2)


def check_a_direct_call_gives_a_listed_exception_to_a_patched_retry():
    with mock.patch("tasks.flaky.retry", side_effect=api.Retry("again")) as retry:
        with raises(api.Retry) as caught:
            tasks.flaky("patched-flaky", 9)
        with raises(Declined):
            tasks.flaky("patched-flaky", 9, is_listed=False)
    retry.assert_called_once_with(exc=mock.ANY)
    assert (type(retry.call_args.kwargs["exc"]), caught.exception.message) == (KeyError, "again")
    with mock.patch("tasks.backing_off.retry", return_value=api.Retry()) as retry, raises(api.Retry):
        tasks.backing_off("patched-backoff")
    assert retry.call_args.kwargs["countdown"] in (0, 1)


def check_a_test_may_set_the_request_of_a_direct_call():
    with mock.patch.multiple(tasks.identify.request, id="mine", retries=2):
        assert tasks.identify() == ["tasks.identify", "mine", 2]
    assert tasks.identify() == ["tasks.identify", None, 0]
    with mock.patch.multiple(tasks.resign.request, called_directly=False, retries=1):
        assert tasks.resign() == ["resigned", 1, 1]
    with mock.patch.object(tasks.unstorable.request, "id", "mine"):
        assert tasks.unstorable() == {1, 2}


def summary(result):
    assert (result.task_id, result.status, repr(result.info)) == (result.id, result.state, repr(result.result))
    return result.status, repr(result.result), result.ready(), result.successful(), result.failed()


def check_a_result_describes_each_state():
    done, failed, waiting = tasks.add.delay(Decimal(2)), tasks.fail.delay("summary", "own"), tasks.steady.delay()
    wait_for(lambda: done.ready() and failed.ready() and waiting.state == "RETRY")
    assert summary(done) == ("SUCCESS", "Decimal('3')", True, True, False)
    assert summary(failed) == ("FAILURE", "Declined('card', 7)", True, False, True)
    assert summary(waiting) == ("RETRY", "Declined('later', 7)", False, False, False)
    assert summary(api.AsyncResult("unknown")) == ("PENDING", "None", False, False, False)


def check_another_process_reads_a_state_unchanged():
    meta = {"done": 200, "share": 0.5, "log": ['é"\n' * 5_000], "sum": Decimal("1.10"), "day": date(2030, 1, 2)}

    def follow(task):
        result = task.delay(task.name, meta)
        for state, info in (("PROGRESS", meta), ("PACKING", None)):
            wait_for(lambda state=state: result.state == state)
            assert summary(api.AsyncResult(result.id)) == (state, repr(info), False, False, False)
            tasks.note(task.name, "seen")
        assert outcome(result) == result.info == task.apply([task.name, meta]).get() == "reported"

    follow(tasks.report)
    follow(tasks.report_in_process)


def check_a_call_may_ignore_or_keep_its_result():
    assert tasks.add.apply_async([1], countdown=3_600, ignore_result=True).get() is None
    assert outcome(tasks.quiet.apply_async(ignore_result=False)) == "heard"
    result = tasks.returns_a_model.apply_async(["model"], ignore_result=True)
    wait_for(lambda: runs("model") == ["succeeded"])
    assert result.result is None


def check_apply_runs_here_with_retries_and_converts_nothing():
    assert summary(tasks.unstorable.apply()) == ("SUCCESS", "{1, 2}", True, True, False)
    assert tasks.quiet.apply(countdown=3_600).get() == "heard"
    assert tasks.identify.apply(task_id="here", retries=2).get() == ["tasks.identify", "here", 2]
    assert tasks.flaky.apply(["applied"], {"failures": 2}).get() == "done"
    assert failure(tasks.patient.apply())[0] is api.MaxRetriesExceededError
    assert "KeyError" in tasks.fail.apply(["applied-failure", "key"]).traceback
    with raises(KeyError):
        tasks.fail.apply(["applied-failure", "key"], throw=True)
    assert outcome(tasks.applies.apply_async([1], task_id="outer")) == ["outer", ["inner", None]]


def check_run_is_the_function_and_can_be_patched():
    assert (tasks.add.run(2, y=3), tasks.identify.run()) == (5, ["tasks.identify", None, 0])
    assert (tasks.observed.run("only-run"), runs("only-run")) == ("well", [])
    with mock.patch.object(tasks.add, "run", return_value=7):
        assert tasks.add(1) == tasks.add.apply([1]).get() == 7


def check_the_options_of_automatic_retries():
    assert failure(tasks.twice.delay("twice")) == (Declined, (2,))
    for retries, seconds in enumerate([300, 600, 1_000]):
        with raises(api.Retry) as caught:
            tasks.steady.apply(retries=retries, throw=True)
        assert caught.exception.when == seconds


def check_the_handlers_of_a_base_class_surround_each_attempt():
    def events(start, end):
        key = str(uuid4())
        result = start([key], {"end": end})
        wait_for(lambda: result.ready() and any(line.startswith("after_return") for line in runs(key)))
        return [
            line.replace(f"before_start True True {{'end': '{end}'}}", "before") for line in runs(key)
        ], result.state

    def succeeded(end):
        return ["before", "call 0", f"on_success ['{end}']", f"after_return SUCCESS ['{end}'] None"], "SUCCESS"

    def failed(end):
        return [f"on_failure KeyError('{end}') KeyError True", f"after_return FAILURE KeyError('{end}') None"]

    for start in (tasks.observed.apply_async, tasks.observed.apply):
        retried = ["before", "call 0", "on_retry KeyError('badly')", "before", "call 1"]
        assert events(start, "well") == succeeded("well")
        assert events(start, "badly") == ([*retried, *failed("badly")], "FAILURE")
        assert events(start, "early") == (["before", *failed("early")], "FAILURE")
    assert events(tasks.observed.apply_async, "late") == succeeded("late")
    assert (tasks.observed("called"), runs("called")) == (["well"], ["call 0"])


def check_a_base_class_has_options_and_methods():
    assert outcome(tasks.labelled.delay("labelled")) == [["special tasks.labelled", 7, False]]
    assert (tasks.observed.title, tasks.observed.max_retries) == ("plain tasks.observed", 1)
    assert isinstance(tasks.observed, tasks.Observed)
    assert outcome(tasks.for_tenant.delay()) == tasks.for_tenant("ada") == "<ada>"


def check_a_task_overrides_the_default_of_the_project():
    assert (tasks.add.acks_late, tasks.quiet.acks_late) == (False, True)


def check_a_site_without_a_worker_runs_its_tasks_in_the_caller():
    api.configure(task_always_eager=True)
    try:
        assert tasks.unattended.apply_async(countdown=3_600).result == "ran"
        assert tasks.echo.delay(value=(1, Decimal(2))).result[1] == [1, Decimal(2)]
        assert tasks.labelled.delay("eager").result == [["special tasks.labelled", 7, True]]
        assert tasks.fail.delay("eager", "key").failed()
        with raises(api.EncodeError):
            tasks.echo.delay({1})
        api.configure(task_eager_propagates=True)
        with raises(KeyError):
            tasks.fail.delay("eager", "key")
    finally:
        api.configure(task_always_eager=False, task_eager_propagates=False)


def check_a_task_logger_is_the_logger_of_its_name():
    with unittest.TestCase().assertLogs("shop.tasks") as logs:
        api.get_task_logger("shop.tasks").info("sent %d", 7)
    assert logs.output == ["INFO:shop.tasks:sent 7"]


if __name__ == "__main__":
    failures = {}
    for name, program in [item for item in globals().items() if item[0].startswith("check_")]:
        try:
            program()
            failures[name] = ""
        except Exception:
            failures[name] = traceback.format_exc()
    Path("failures.json").write_text(json.dumps(failures))
