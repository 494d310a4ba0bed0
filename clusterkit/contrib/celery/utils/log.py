"""There is no task logger. This module only tells a program that imports it what to use instead."""

from clusterkit.contrib.celery import unsupported

__getattr__ = unsupported.refusing(__name__, unsupported.NAMES)
