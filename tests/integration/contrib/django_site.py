"""A Django project for `test_django_processes`. It runs each line of its input, and prints the value or the error's class.

The first argument has the options of its cache, as JSON.
"""

import json
import sys

import django
from django.conf import settings
from django.http import HttpResponse
from django.urls import path

from tests.support.nodes import QUICK

settings.configure(
    SECRET_KEY="only for tests",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    INSTALLED_APPS=sys.argv[2:],
    CACHES={
        "default": {
            "BACKEND": "clusterkit.contrib.django.Cache",
            "LOCATION": "shop",
            "OPTIONS": {"config": QUICK, **json.loads(sys.argv[1])},
        }
    },
    CHANNEL_LAYERS={"default": {"BACKEND": "clusterkit.contrib.channels.ChannelLayer", "CONFIG": {"group": "shop"}}},
)
django.setup()


def cache():
    from django.core.cache import cache  # noqa: PLC0415 - the tests decide when the back end is loaded

    return cache


def price(request):
    return HttpResponse(f"{cache().get('price')} {is_member()}")


urlpatterns = [path("about", lambda request: HttpResponse("about")), path("price", price)]


def get(url):
    from django.test import Client  # noqa: PLC0415

    return Client().get(url).content.decode()


def is_member():
    from clusterkit.sync.shared import SharedNode  # noqa: PLC0415

    return SharedNode("shop").is_member


def hit():
    from limits.storage import storage_from_string  # noqa: PLC0415

    import clusterkit.contrib.limits  # noqa: F401, PLC0415

    return storage_from_string("clusterkit://shop").incr("ada", 600)


def group_send():
    from asgiref.sync import async_to_sync  # noqa: PLC0415
    from channels.layers import get_channel_layer  # noqa: PLC0415

    async_to_sync(get_channel_layer().group_send)("orders", {"type": "order.paid"})


if __name__ == "__main__":
    for line in sys.stdin:
        try:
            print(eval(line), flush=True)
        except Exception as error:
            print(type(error).__name__, flush=True)
