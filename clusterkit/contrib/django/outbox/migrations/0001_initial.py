"""Creates the table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="Entry",
            fields=[
                ("id", models.CharField(max_length=40, primary_key=True, serialize=False)),
                ("group", models.CharField(blank=True, max_length=255)),
                ("job_id", models.CharField(max_length=200)),
                ("record", models.BinaryField()),
                ("mark", models.CharField(blank=True, max_length=32)),
            ],
            options={"db_table": "clusterkit_django_outbox", "default_permissions": ()},
        ),
    )
