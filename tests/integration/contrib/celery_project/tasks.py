"""Tasks as a project has written them for Celery."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import wraps
from pathlib import Path

from api import MaxRetriesExceededError, SoftTimeLimitExceeded, Task, shared_task


class Declined(Exception):
    pass


def note(key, line):
    with Path(f"{key}.runs").open("a") as file:
        file.write(f"{line}\n")


def runs(key):
    return path.read_text().splitlines() if (path := Path(f"{key}.runs")).exists() else []


@shared_task
def add(x: int, y: int = 1) -> int:
    """Add two numbers."""
    return x + y


@shared_task(name="renamed")
def echo(value):
    return [repr(value), value]


@shared_task()
def keywords(id, delay, **others):  # noqa: A002
    return [id, delay, others]


@shared_task
def clock():
    return time.time()


@shared_task(queue="unattended")
def unattended():
    return "ran"


@shared_task
def fail(key, kind):
    note(key, "ran")
    raise {"own": Declined("card", 7), "key": KeyError("sku"), "os": OSError(2, "gone"), "long": ValueError("x\ny")}[
        kind
    ]


@shared_task
def record(key):
    note(key, "ran")


@shared_task(ignore_result=True)
def ignored(key):
    note(key, "ran")
    return object()


@shared_task
def unstorable():
    return {1, 2}


@shared_task(bind=True)
def identify(self):
    return [self.name, self.request.id, self.request.retries]


@shared_task
def spawn(x):
    async def from_a_loop():
        return add.delay(x, 2).id

    return [identify(), add.delay(x).id, asyncio.run(from_a_loop())]


@shared_task
def hand_over(x):
    return add.delay(x)


class Mailer:
    @staticmethod
    @shared_task
    def send(address):
        return f"sent to {address}"

    @staticmethod
    @shared_task(time_limit=120)
    def send_in_time(address):
        return f"sent to {address}"


@shared_task(bind=True, default_retry_delay=0)
def insist(self, key, until=99, reason=None, **options):
    note(key, f"{self.request.id} {self.request.retries}")
    if self.request.retries < until:
        raise self.retry(exc=reason and Declined(reason), **options)
    return self.request.retries


@shared_task(bind=True, max_retries=None)
def tireless(self):
    return self.request.retries if self.request.retries == 6 else self.retry(countdown=0)


@shared_task(bind=True, max_retries=1)
def resign(self):
    try:
        self.retry(eta=datetime.now(UTC) - timedelta(hours=1))
    except MaxRetriesExceededError:
        return ["resigned", self.request.retries, self.max_retries]


@shared_task(bind=True)
def swallow(self, key):
    note(key, self.request.retries)
    if not self.request.retries:
        with suppress(Exception):
            self.retry(countdown=0)


@shared_task(bind=True)
def patient(self):
    raise self.retry()


@shared_task(autoretry_for=(LookupError,), max_retries=2, default_retry_delay=0)
def flaky(key, failures, is_listed=True):
    note(key, "ran")
    if len(runs(key)) <= failures:
        raise KeyError(len(runs(key))) if is_listed else Declined()
    return "done"


@shared_task(autoretry_for=[Exception], retry_backoff=True, max_retries=1)
def backing_off(key):
    note(key, "ran")
    raise Declined(len(runs(key)))


@shared_task(soft_time_limit=0.5, time_limit=120)
def tidy():
    try:
        time.sleep(100)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@shared_task(soft_time_limit=0.5)
def untidy():
    time.sleep(100)


@shared_task(bind=True, time_limit=1, autoretry_for=(Exception,), default_retry_delay=0)
def stuck(self, key):
    note(key, "ran")
    time.sleep(100)


def with_connection(function):
    @wraps(function)
    def call(*args, **kwargs):
        return function("connection", *args, **kwargs)

    return call


@shared_task
@with_connection
def decorated(connection, number):
    return [connection, number]


@shared_task(ignore_result=True, acks_late=True)
def quiet():
    return "heard"


def report(self, key, meta):
    def wait_until_seen(times):
        deadline = time.monotonic() + 60
        while len(runs(key)) < times and time.monotonic() < deadline:
            time.sleep(0.02)

    self.update_state(state="PROGRESS", meta=meta)
    wait_until_seen(1)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(self.update_state, self.request.id, "PACKING").result()
    wait_until_seen(2)
    return "reported"


report_in_process = shared_task(bind=True, name="report_in_process", time_limit=200)(report)
report = shared_task(bind=True)(report)


@shared_task(autoretry_for=(Declined,), retry_kwargs={"max_retries": 1, "countdown": 0})
def twice(key):
    note(key, "ran")
    raise Declined(len(runs(key)))


@shared_task(autoretry_for=(Declined,), retry_backoff=300, retry_backoff_max=1_000, retry_jitter=False)
def steady():
    raise Declined("later", 7)


class Observed(Task):
    autoretry_for = (KeyError,)
    max_retries = 1
    default_retry_delay = 0
    label = "plain"

    def __init__(self):
        super().__init__()
        self.title = f"{self.label} {self.name}"

    def __call__(self, key, **kwargs):
        note(key, f"call {self.request.retries}")
        return [super().__call__(key, **kwargs)]

    def before_start(self, task_id, args, kwargs):
        note(args[0], f"before_start {task_id == self.request.id} {args == self.request.args} {kwargs}")
        if kwargs.get("end") == "early":
            raise KeyError("early")

    def on_success(self, retval, task_id, args, kwargs):
        note(args[0], f"on_success {retval}")
        if kwargs.get("end") == "late":
            raise Declined("late")

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        note(args[0], f"on_retry {exc!r}")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        super().on_failure(exc, task_id, args, kwargs, einfo)
        note(args[0], f"on_failure {exc!r} {einfo.type.__name__} {'tasks.py' in einfo.traceback}")

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        note(args[0], f"after_return {status} {retval!r} {einfo}")


@shared_task(base=Observed)
def observed(key, end="well"):
    if end == "badly":
        raise KeyError(end)
    return end


@shared_task(base=Observed, bind=True, label="special", max_retries=7, time_limit=120)
def labelled(self, key):
    return [self.title, self.max_retries, self.request.is_eager]


class InContext(Task):
    def __call__(self, *args, **kwargs):
        return f"<{self.run(*args, **kwargs)}>"

    def apply_async(self, args=None, kwargs=None, task_id=None, producer=None, link=None, **options):
        return super().apply_async(args, {"tenant": "ada"}, task_id, producer, link=link, **options)


@shared_task(base=InContext)
def for_tenant(tenant):
    return tenant


@shared_task(on_success=lambda self, retval, task_id, args, kwargs: note(args[0], "succeeded"))
def returns_a_model(key):
    return object()


@shared_task(bind=True)
def applies(self, depth):
    inner = applies.apply([depth - 1], task_id="inner").get(disable_sync_subtasks=False) if depth else None
    return [self.request.id, inner]
