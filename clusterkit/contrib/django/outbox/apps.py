"""The configuration of the application."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """Its label differs from the last part of its name, which projects use themselves."""

    name = "clusterkit.contrib.django.outbox"
    label = "clusterkit_outbox"
    verbose_name = "clusterkit outbox"
