"""Checks the arguments and options of a new job, and makes its record. It needs no node."""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from hashlib import sha256
from types import MappingProxyType
from typing import Any, NamedTuple, TypedDict, cast

from clusterkit import hooks
from clusterkit.errors import ConfigError, MessageTooLarge
from clusterkit.jobs import isolation
from clusterkit.jobs.declaring.definition import ENQUEUE_OPTIONS, JobType, check_flag, check_int, check_stored_seconds
from clusterkit.jobs.declaring.keys import KeyNeedsThread, UniqueBy, given_key
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.queues import check_queue, in_queue
from clusterkit.jobs.model.records import NOT_UNIQUE, UNIQUE, WAITING, JobRecord
from clusterkit.runtime import wall_time

_LAST_YEAR = 9_000
_TOO_LARGE_ADVICE = "store the data elsewhere, and pass its key or path"


class Timing(TypedDict, total=False):
    """The options that say when a job starts."""

    delay: float | timedelta | None
    at: datetime | None
    priority: int | None


class Options(Timing, total=False):
    """The options of one job."""

    id: str | None


class ManyOptions(Timing, total=False):
    """The options of ``enqueue_many``. None stands for what ``@job`` says."""

    unique: bool | None
    unique_key: object
    replace: bool | None
    expires: float | timedelta | datetime | None
    queue: str | None
    connection: object
    after_commit: object
    headers: dict[str, str] | None


class SubmitOptions(Options, ManyOptions, total=False):
    """The options of ``submit``."""


SUBMIT_OPTIONS = ("id", *ManyOptions.__annotations__)


class Keys(NamedTuple):
    """The keys of a new job. An empty string means that the job has no such key."""

    concurrency: str | None
    """The ``concurrency_key``; None if a worker has to compute it."""
    unique: str


def check_call(args: object, kwargs: object, options: Iterable[str], known: Sequence[str]) -> None:
    """Raise `TypeError` unless ``args`` is a list or tuple, ``kwargs`` is a mapping, and all options are ``known``."""
    if not isinstance(args, (list, tuple)) or not isinstance(kwargs, Mapping):
        raise TypeError(f"args is {args!r:.80} and kwargs is {kwargs!r:.80}: they must be a list or tuple and a dict")
    for option in options:
        if option not in known:
            raise TypeError(f"{option}= is not an option here: these are {', '.join(known)}")


def take_options(kind: JobType, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Remove the options of ``enqueue`` from its named arguments, and return them."""
    options = {option: kwargs.pop(option) for option in ENQUEUE_OPTIONS if option in kwargs} if kwargs else {}
    for option in options:
        kind.check_option(option, len(args))
    return options


def call_in(arguments: object) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the positional and named arguments in one element for ``enqueue_many``. Raises `TypeError`."""
    if type(arguments) in (tuple, list, dict):  # not a named tuple, which is more likely meant as one argument
        return ((), arguments) if isinstance(arguments, dict) else (cast("Sequence[Any]", arguments), {})
    raise TypeError(f"the arguments of a job are {arguments!r:.80}: give a tuple, such as (value,), or a dict by name")


def prepare(
    kind: JobType,
    args: Any,
    kwargs: Mapping[str, Any],
    headers: Mapping[str, str],
    max_payload: int,
    options: Mapping[str, Any] = MappingProxyType({}),
) -> JobRecord:
    """Return the record of a new job. The options and the errors are those of ``submit``.

    On an event loop it raises `KeyNeedsThread` if a ``unique_key`` function queries Django's database.
    """
    wall, priority = wall_time(), options.get("priority")
    priority = kind.options.priority if priority is None else check_int(priority, "priority")
    due = _due(options.get("delay"), options.get("at"), wall)
    packed, named = pack_arguments(kind, args, kwargs, max_payload, kind.name)
    record = JobRecord(
        kind.name, WAITING, packed, named, priority, wall, due, keep=kind.options.policy.keep, orders=kind.orders
    )
    if kind.options.queue or kind.options.soft_timeout:
        record = record._replace(needs=kind.options.needs)
    if options.get("queue") is not None:
        record = in_queue(record, check_queue(options["queue"]))
    if options or kind.options.key_limit or kind.options.unique or kind.options.expires:
        record = _with_deadline(_with_keys(record, kind, args, kwargs, options), kind, options.get("expires"))
    return with_headers(record, headers) if headers else record


def with_headers(record: JobRecord, headers: Mapping[str, str]) -> JobRecord:
    """Give a new job its headers. Those that do not just trace it, such as a tenant, become part of its unique key.

    Their digest is stored in the key, so that all members agree on it, whichever headers they have marked as tracing.
    """
    if record.is_unique and (significant := hooks.without_tracing(headers)):
        digest = sha256(json.dumps(significant).encode()).hexdigest()[:32]
        record = record._replace(unique=f"{record.unique}\t{digest}")
    return record._replace(headers=headers)


def _keys(
    kind: JobType, args: Any, kwargs: Mapping[str, Any], packed: tuple[bytes, bytes], options: Mapping[str, Any]
) -> Keys:
    concurrency: str | None = None
    if kind.options.key_limit:
        seen = args, kwargs
        with suppress(Exception):
            seen = kind.unpack_arguments(*packed)  # as a worker sees them
        with suppress(KeyNeedsThread):
            concurrency = kind.key_of(*seen)
    if options.get("unique_key") is not None:
        return Keys(concurrency, given_key(options["unique_key"]))
    by = _unique_by(kind, options)
    return Keys(concurrency, kind.unique_key_of(by, args, kwargs, packed) if by else "")


def _unique_by(kind: JobType, options: Mapping[str, Any]) -> UniqueBy:
    if options.get("unique") is None:
        return kind.options.unique
    return check_flag(options["unique"], "unique") and (kind.options.unique or True)


def _with_keys(
    record: JobRecord, kind: JobType, args: Any, kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> JobRecord:
    replaces, is_unique = options.get("replace"), _unique_by(kind, options)
    if options.get("unique") is False and options.get("unique_key") is not None:
        raise ConfigError("give unique=False or a unique_key, not both")
    if replaces is not None and check_flag(replaces, "replace") and not (is_unique or "unique_key" in options):
        raise ConfigError("replace=True needs unique=True or a unique_key, which say what job to replace")
    keys = _keys(kind, args, kwargs, (record.args, record.kwargs), options)
    if keys.concurrency is not None:
        record = record._replace(key=keys.concurrency, has_no_key=not keys.concurrency)
    if keys.unique:
        replaces = kind.options.replace if replaces is None else replaces
        return transitions.require(record._replace(unique=keys.unique, replaces=replaces), UNIQUE)
    return record._replace(unique=NOT_UNIQUE) if kind.options.unique else record


def _with_deadline(record: JobRecord, kind: JobType, expires: float | timedelta | datetime | None) -> JobRecord:
    """Give a job its deadline. A deadline in the past is no error, since the job then shows up as expired."""
    if isinstance(expires, datetime):
        return transitions.expiring(record, max(_timestamp(expires, "expires"), 1.0))
    seconds = kind.options.expires if expires is None else check_stored_seconds("expires", expires)
    return transitions.expiring(record, record.ready_at + seconds) if seconds else record


def pack_arguments(kind: JobType, args: Any, kwargs: Mapping[str, Any], limit: int, owner: str) -> tuple[bytes, bytes]:
    """Check and pack arguments. Raises `TypeError`, and `MessageTooLarge` with a message that names ``owner``."""
    if isolation.current is not None:
        isolation.current.learn([kind])
    try:
        packed, named = kind.pack_arguments(args, kwargs, limit)
    except MessageTooLarge as error:
        raise MessageTooLarge(f"the arguments of {owner} are too large ({error}): {_TOO_LARGE_ADVICE}") from None
    if (size := len(packed) + len(named)) > limit:
        raise MessageTooLarge(
            f"the arguments of {owner} have {size:,} bytes when packed, and the maximum is {limit:,}:"
            f" {_TOO_LARGE_ADVICE}"
        )
    return packed, named


def _due(delay: float | timedelta | None, at: datetime | None, wall: float) -> float:
    """Return the time before which a job must not start; 0.0 if it may start now."""
    if delay is not None and at is not None:
        raise ConfigError("give delay= or at=, not both")
    if delay is not None:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        return wall + seconds if check_stored_seconds("delay", seconds, allow_zero=True) else 0.0
    if at is None:
        return 0.0
    return time if (time := _timestamp(at, "at")) > wall else 0.0


def _timestamp(at: datetime, option: str) -> float:
    if not isinstance(at, datetime) or at.utcoffset() is None or at.year > _LAST_YEAR:
        raise ConfigError(f"{option} is {at!r:.80}: it must be a datetime with a time zone, such as datetime.now(UTC)")
    return at.timestamp()
