"""The names under which stored data knows our own classes, where they differ from the places of those classes.

Failures, tagged values, the pickles in Django's cache and the checksums of annotations contain the module of a class.
To move a public class, an exception or a ``@message`` class, add a row with both flags. Then these names and checksums
stay the same, which tests/unit/base/test_stored_names.py checks. A new pickle must name something that can be
imported, so it has a class's public name, or else its present one. Every stored name is read, so no row is ever
removed.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple


class StoredName(NamedTuple):
    """A package, a module or a class: its dotted name in stored data, and its present one."""

    stored: str
    present: str
    in_values: bool = False
    """Whether new failures and tagged values get the stored name."""
    in_checksums: bool = False
    """Whether checksums are computed with the stored name."""


# No row has the stored name `clusterkit.core`, because that is the beginning of other modules today.
_MOVED = {
    "actors": "core.actors",
    "admin": "node.admin",
    "cache": "services.cache",
    "client": "node.client",
    "core.event_queue": "base.event_queue",
    "core.foreign_errors": "base.foreign_errors",
    "core.identity": "base.identity",
    "core.redaction": "base.redaction",
    "disk": "core.disk",
    "gossip": "core.gossip",
    "kernel": "core.kernel",
    "keyed": "services.keyed",
    "locks": "services.locks",
    "processes": "core.processes",
    "registry": "services.registry",
    "settings": "node.settings",
    "shards": "services.shards",
    "store": "services.store",
    "store.client": "services.store.routing",
    "topics": "services.topics",
    "transport": "core.transport",
    "values": "core.values",
    "wire": "core.wire",
}

STORED_NAMES = (
    StoredName("clusterkit.jobs.control", "clusterkit.jobs.declaring.control", in_values=True),
    StoredName("clusterkit.jobs.family", "clusterkit.jobs.storage.family"),
    StoredName("clusterkit.jobs.forked.processes.ProcessDied", "clusterkit.errors.ProcessDied", in_checksums=True),
    StoredName("clusterkit.jobs.info", "clusterkit.jobs.model.info"),
    StoredName("clusterkit.jobs.processes.ProcessDied", "clusterkit.errors.ProcessDied", in_values=True),
    StoredName("clusterkit.wire.field_checks", "clusterkit.core.values.field_checks", in_values=True),
    StoredName("clusterkit.wire.payload", "clusterkit.core.values.payload", in_values=True),
    StoredName("clusterkit.wire.payload.PayloadError", "clusterkit.core.values.opening.PayloadError", in_values=True),
    *(StoredName(f"clusterkit.{stored}", f"clusterkit.{present}", True, True) for stored, present in _MOVED.items()),
)


def _renaming(names: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that replaces these names where a dotted name in a string begins. The longest wins."""
    choices = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return partial(re.compile(rf"(?<![\w.])(?:{choices})(?!\w)").sub, lambda found: names[found[0]])


_as_in_values = _renaming({row.present: row.stored for row in STORED_NAMES if row.in_values})

as_in_checksums = _renaming({row.present: row.stored for row in STORED_NAMES if row.in_checksums})
"""Give our classes in the repr of an annotation the names with which its checksum is computed."""

as_present = _renaming({row.stored: row.present for row in STORED_NAMES})
"""Give our classes in a stored string their present names."""


def stored_module(module: str, name: str) -> str:
    """Return the module under which the class ``name`` of a module is stored and sent."""
    return _as_in_values(f"{module}.{name}").removesuffix(f".{name}")


def present_module(module: str, name: str) -> str:
    """Return the module that has the class ``name`` of a stored module.

    >>> present_module("clusterkit.jobs.info", "JobInfo"), present_module("shop.models", "Order")
    ('clusterkit.jobs.model.info', 'shop.models')
    """
    return as_present(f"{module}.{name}").removesuffix(f".{name}")
