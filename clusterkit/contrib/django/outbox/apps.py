"""The configuration of the application."""

from django.apps import AppConfig
from django.db.models.signals import post_migrate, pre_migrate

from clusterkit.jobs.transactions.django import forget_tables


class OutboxConfig(AppConfig):
    """The outbox application. Its label is not the default "outbox", which a project may use for its own app."""

    name = "clusterkit.contrib.django.outbox"
    label = "clusterkit_outbox"
    verbose_name = "clusterkit outbox"

    def ready(self) -> None:
        """Notice migrations, which may remove the table."""
        for signal in (pre_migrate, post_migrate):
            signal.connect(forget_tables, sender=self)
