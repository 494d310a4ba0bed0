"""A Django site with its own SQLite database, all four back ends and process jobs, for `test_busy_site`."""

import os
import threading
import time

import django
import socketio
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from limits.storage import storage_from_string

import clusterkit.contrib.limits
import clusterkit.sync
from clusterkit import Config, job
from clusterkit.contrib.socketio import Manager
from clusterkit.jobs.forked import forking

forking._WAIT = forking._DELAY_REQUESTS = 60.0  # on a busy machine, the running requests need longer to end
SHARED = {"database": f"sqlite:///{os.environ['SITE_FOLDER']}/cluster.db", "config": Config(call_timeout=60)}
settings.configure(
    SECRET_KEY="only for tests",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": f"{os.environ['SITE_FOLDER']}/site.db",
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
        }
    },
    CACHES={"default": {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "shop", "OPTIONS": SHARED}},
    CHANNEL_LAYERS={"default": {"BACKEND": "clusterkit.contrib.channels.ChannelLayer", "CONFIG": {"group": "shop"}}},
)
django.setup()
node = clusterkit.sync.Node("shop", **SHARED)
limiter = storage_from_string("clusterkit://shop")
sockets = socketio.Server(async_mode="threading", client_manager=Manager("shop"))
numbering = threading.Lock()


def insert(table, number):
    with numbering, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"INSERT OR IGNORE INTO {table} VALUES (%s, %s)", [number, "x" * 1_000])


# A failed attempt would be final. One that is lost with its worker runs again.
@job(process=True, retries=0)
def write_invoice(number: int) -> None:
    insert("invoices", number)
    cache.set(f"invoice-{number}", number, None)


@job(process="spawn", retries=0)
def write_receipt(number: int) -> None:
    insert("receipts", number)


def order(request, number):
    insert("orders", number)
    limiter.incr("orders", 3_600)
    cache.set(f"order-{number}", number, None)
    async_to_sync(get_channel_layer().group_send)("orders", {"type": "order.placed"})
    sockets.emit("order", number)
    node.jobs.enqueue(write_invoice, number, id=f"invoice-{number}")
    node.jobs.enqueue(write_receipt, number, id=f"receipt-{number}")
    time.sleep(0.05)  # with the connection open, so that requests overlap
    return HttpResponse(str(os.getpid()))


urlpatterns = [path("order/<int:number>", order)]
application = get_wsgi_application()
node.jobs.work(write_invoice, concurrency=2)  # the node opens during the first request
node.jobs.work(write_receipt, concurrency=1)
