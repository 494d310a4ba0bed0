"""The Django site that is measured. Its processes import it as ``shop``, and the variable SHOP says what it runs on."""

import asyncio
import json
import os
import time
from functools import partial
from importlib import import_module
from typing import Any
from urllib.parse import urlencode

import limits
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.core.cache import caches
from django.http import JsonResponse
from django.urls import path

QUEUE, URL, OPTIONS = json.loads(os.environ["SHOP"])
PRODUCTS, VISITORS = 500, 50
LIMIT = limits.parse("10000000/hour")

SECRET_KEY = "the key of a benchmark"
ALLOWED_HOSTS = ["shop"]
ROOT_URLCONF = __name__
MIDDLEWARE = ["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"]
if QUEUE == "clusterkit":
    INSTALLED_APPS = ["clusterkit.contrib.django"]
    backend = {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "shop"}
    CACHES = {"default": backend | {"OPTIONS": {"database": URL, **OPTIONS}}}
    layer = {"BACKEND": "clusterkit.contrib.channels.ChannelLayer", "CONFIG": {"group": "shop"}}
else:
    CACHES = {"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}}
    layer = {"BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer", "CONFIG": {"hosts": [URL]}}
CHANNEL_LAYERS = {"default": layer}

_arrivals = os.open("arrivals", os.O_WRONLY | os.O_APPEND)


def arrived(kind: str, number: int, sent: float) -> None:
    """The job, and the receiver of messages: note what has arrived, and how long that took."""
    os.write(_arrivals, f"{kind} {number} {time.time() - sent}\n".encode())


if QUEUE == "clusterkit":
    import clusterkit.contrib.limits
    import clusterkit.sync

    node = clusterkit.sync.Node("shop", database=URL)
    enqueue: Any = partial(node.jobs.enqueue, job := clusterkit.job(arrived))
    counters = f"clusterkit://shop?{urlencode(OPTIONS)}"
elif QUEUE == "Celery":
    app = import_module("celery").Celery("shop", broker=URL)
    enqueue, counters = app.task(arrived).delay, URL
else:
    broker = import_module("dramatiq.brokers.redis").RedisBroker(url=URL)
    import_module("dramatiq").set_broker(broker)
    enqueue, counters = import_module("dramatiq").actor(arrived).send, URL
limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(counters))


def product(number: int) -> dict[str, Any]:
    return {"number": number, "html": f"<li>product {number:6}</li>" * 45}


def stock(_: Any) -> Any:
    caches["default"].set_many({f"product/{number}": product(number) for number in range(PRODUCTS)}, None)
    return JsonResponse({})


def hits(_: Any) -> Any:
    windows = (limiter.get_window_stats(LIMIT, str(visitor)) for visitor in range(VISITORS))
    return JsonResponse({"hits": sum(LIMIT.amount - window.remaining for window in windows)})


def page(_: Any, number: int, sets: int, jobs: int, messages: int) -> Any:
    cache, enqueuing = caches["default"], 0.0
    limiter.hit(LIMIT, str(number % VISITORS))
    keys = [f"product/{(number + offset) % PRODUCTS}" for offset in range(12)]
    shown = [cache.get(keys[0]), cache.get(keys[1]), *cache.get_many(keys[2:]).values()]
    for part in range(sets):
        cache.set(f"fragment/{number}/{part}", product(number), 300)
    if messages:
        async_to_sync(get_channel_layer().group_send)("news", {"type": "seen", "number": number, "sent": time.time()})
    if jobs:
        began = time.perf_counter()
        enqueue("job", number, time.time())
        enqueuing = time.perf_counter() - began
    return JsonResponse({"shown": sum(one["number"] == (number + at) % PRODUCTS for at, one in enumerate(shown)), "enqueuing": enqueuing})  # fmt: skip


urlpatterns = [path("stock", stock), path("hits", hits), path("<int:number>/<int:sets>/<int:jobs>/<int:messages>", page)]  # fmt: skip


async def consume() -> None:
    """Stand in for an ASGI server with one WebSocket."""
    channels = get_channel_layer()
    await channels.group_add("news", channel := await channels.new_channel())
    arrived("consumer", 0, 0.0)
    while True:
        message = await channels.receive(channel)
        arrived("message", message["number"], message["sent"])


def run_worker() -> None:
    import_module("django").setup()
    node.jobs.work(job)
    node.run_until_signal()


def run_consumer() -> None:
    import_module("django").setup()
    asyncio.run(consume())
