"""Errors with typed values. The previous release imports this module too."""

from datetime import datetime, time
from enum import Enum, Flag, StrEnum
from http import HTTPStatus
from zoneinfo import ZoneInfo

Reason = Enum("Reason", "TRY_AGAIN STOLEN")
Rights = Flag("Rights", "READ WRITE")
Stage = StrEnum("Stage", "PAYING")
PARIS = ZoneInfo("Europe/Paris")


class DeclinedError(Exception):
    reason = Reason.TRY_AGAIN


def declined(*args, **attributes):
    error = DeclinedError(*args)
    vars(error).update(attributes)
    return error


VALUES = [
    Reason.STOLEN,
    Rights.READ | Rights.WRITE,
    Stage.PAYING,
    HTTPStatus.GONE,
    {Stage.PAYING: [(HTTPStatus.GONE, Reason.STOLEN)]},
    datetime(2026, 10, 25, 2, 30, tzinfo=PARIS, fold=1),
    datetime(2026, 10, 25, 2, 30, fold=1),  # noqa: DTZ001
    time(2, 30, fold=1),
    ValueError(Reason.STOLEN),
]
