import json
import os

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["clusterkit.contrib.django", "clusterkit.contrib.django.outbox", "shop"]
DATABASES = json.loads(os.environ["SHOP_DATABASES"])
GROUP = {"group": "shop", "database": os.environ["SHOP_QUEUE"]}
BACKEND = "clusterkit.contrib.django.TaskBackend"
TASKS = {
    "default": {"BACKEND": BACKEND, "OPTIONS": GROUP},
    "after": {"BACKEND": BACKEND, "OPTIONS": {**GROUP, "enqueue_on_commit": True}},
    "inside": {"BACKEND": BACKEND, "OPTIONS": {**GROUP, "enqueue_in_transaction": True}},
}
