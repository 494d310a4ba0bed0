"""The table. `clusterkit.jobs.transactions.django` reads and writes it."""

from django.db import models


class Entry(models.Model):
    """A `clusterkit.jobs.model.outbox.Row`, and the group whose workers drain it."""

    id = models.CharField(primary_key=True, max_length=40)
    group = models.CharField(max_length=255, blank=True)
    job_id = models.CharField(max_length=200)
    record = models.BinaryField()
    mark = models.CharField(max_length=32, blank=True)

    class Meta:
        """The options of the model."""

        db_table = "clusterkit_django_outbox"
        default_permissions = ()
