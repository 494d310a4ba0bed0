"""Has only `log`, under the path that Celery has for it."""
