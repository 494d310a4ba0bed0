"""There are no signals. This module only tells a program that imports one what to use instead."""

from clusterkit.contrib.celery import unsupported

__getattr__ = unsupported.refusing(__name__, unsupported.SIGNALS)
