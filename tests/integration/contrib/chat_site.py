"""The Django example as a WSGI application that uses its back ends while it is being imported."""

import os

from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from chat.wsgi import application as chat
from django.conf import settings
from django.core.cache import cache

if "CLUSTERKIT_DATABASE" not in os.environ:  # the example would keep a database in its own folder
    del settings.CACHES["default"]["OPTIONS"]["database"]

cache.set("loads", 0, None)
cache.incr("loads")
async_to_sync(get_channel_layer().group_send)("operators", {"type": "loaded"})


def application(environ, start_response):
    def name_worker(status, headers):
        async_to_sync(get_channel_layer().group_send)("operators", {"type": "request"})
        return start_response(status, [*headers, ("Worker", str(os.getpid())), ("Loads", str(cache.get("loads")))])

    return chat(environ, name_worker)
