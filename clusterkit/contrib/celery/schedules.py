"""There is no beat schedule. This module only tells a program that imports ``crontab`` what to use instead."""

from clusterkit.contrib.celery import unsupported

__getattr__ = unsupported.refusing(__name__, unsupported.SCHEDULES)
