"""The application for ``INSTALLED_APPS`` whose table holds the jobs that are enqueued in Django's transactions."""
