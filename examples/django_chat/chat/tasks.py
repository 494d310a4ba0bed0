"""Reminders, which ``manage.py clusterkit_worker`` sends. Django has tasks since version 6; before that, use a job."""

from datetime import timedelta
from typing import Any

import django
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.utils import timezone

from clusterkit import job
from clusterkit.contrib.django import get_node


@job  # also under Django 6, so that the reminders which were enqueued before that upgrade still run
def reminder(group: str, text: str) -> None:
    layer: Any = get_channel_layer()
    async_to_sync(layer.group_send)(group, {"type": "chat.message", "name": "reminder", "text": text})


if django.VERSION[0] >= 6:
    from django.tasks import task  # pyright: ignore[reportMissingImports]

    @task  # type: ignore[untyped-decorator]
    def send_reminder(group: str, text: str) -> None:
        reminder(group, text)

    def remind(group: str, text: str, delay: timedelta) -> None:
        later = send_reminder.using(run_after=timezone.now() + delay)  # pyright: ignore[reportFunctionMemberAccess]
        later.enqueue(group, text)

else:

    def remind(group: str, text: str, delay: timedelta) -> None:
        get_node().jobs.enqueue(reminder, group, text, delay=delay)
