"""The public methods and parameters that the matrix must use, and the exemptions.

The classes of clients and of the blocking API mirror these, which tests/static/test_api_parity.py checks.
"""

import inspect
import sys
from functools import wraps
from typing import Unpack, get_args, get_origin, get_overloads

from clusterkit import CacheGroup, LocalStore, Subscription, Topic, TypedStore
from clusterkit.jobs import JobHandle, Jobs, RunningJob
from clusterkit.services.store.stores import Stores
from clusterkit.services.topics.topics import Topics

CLASSES = Stores, TypedStore, LocalStore, Topic, Subscription, CacheGroup, Jobs, JobHandle, RunningJob
CONSTRUCTORS = (Stores, "__call__"), (Topics, "__call__"), (CacheGroup, "__init__")

EXEMPTIONS = {
    "it neither takes nor returns a typed value": {
        "Stores": "acknowledge_losses aclose names recover recovery_plan status",
        "TypedStore": "ring_key status",
        "LocalStore": "aclose increment",
        "Topic": "presence subscribers",
        "Subscription": "aclose close",
        "CacheGroup": "aclose invalidate",
        "Jobs": "aclose cancel_all change_some counts pause purge resume retry_all work",
        "JobHandle": "purge",
        "RunningJob": "in_background progress sleep with_",
    },
    "it decides only whether, when or where a value is handled": {
        "Topic.subscribe": "overflow",
        "CacheGroup.__init__": "load_limit load_timeout max_bytes negative_ttl picker",
        "Jobs.enqueue": "at priority",
        "Jobs.list": "after newest_first",
        "Jobs.cron": "expires expression missed overlap queue timezone work",
        "Jobs.save_schedule": "expires expression missed overlap priority queue timezone",
        "Jobs.change_schedule": "expires expression missed overlap priority queue timezone",
        "Jobs.schedules": "after job limit",
    },
    "only the library calls it": {
        "Stores": "find holding merge_with partitions",
        "Subscription": "hold put put_gap receive release wake",
        "Jobs": "ask_index count_expired declare drain lingering measure stop_working",
    },
    "it needs another cluster, so it has its own test with every type": {
        "Stores": "export import_",
        "Jobs.submit": "connection",
        "Jobs.enqueue_many": "connection",
    },
}
"""By reason: the methods of a class, or the parameters of a method, that no operation needs to use."""


def exempt():
    tables = EXEMPTIONS.values()
    return {f"{owner}.{name}" for table in tables for owner, names in table.items() for name in names.split()}


def _methods():
    public = [
        (cls, name) for cls in CLASSES for name, _ in inspect.getmembers(cls, inspect.isfunction) if name[0] != "_"
    ]
    return {f"{cls.__name__}.{name}": (cls, name) for cls, name in (*public, *CONSTRUCTORS)}


def _parameters(function):
    for form in function, *get_overloads(function):
        for parameter in list(inspect.signature(form).parameters.values())[1:]:
            if parameter.kind is not parameter.VAR_KEYWORD:
                yield parameter.name
            elif get_origin(parameter.annotation) is Unpack:
                yield from get_args(parameter.annotation)[0].__annotations__


def public_names():
    """Return each method as ``Class.method``, and unless it is exempt, its parameters as ``Class.method.name``."""
    names = set(_methods())
    for method, (cls, name) in _methods().items():
        if method not in exempt():
            names.update(f"{method}.{parameter}" for parameter in _parameters(getattr(cls, name)))
    return names


def record_uses(monkeypatch):
    """Return a set that gets the names which this folder uses. The library's own calls do not count."""
    used = set()

    def recording(method, function):
        @wraps(function)
        def record(*args, **kwargs):
            if sys._getframe(1).f_globals.get("__package__") == __package__:
                given = *inspect.signature(function).bind_partial(*args).arguments, *kwargs
                used.update([method], (f"{method}.{parameter}" for parameter in given))
            return function(*args, **kwargs)

        return record

    for method, (cls, name) in _methods().items():
        monkeypatch.setattr(cls, name, recording(method, getattr(cls, name)))
    return used
