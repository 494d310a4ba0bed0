"""The settings that the users of a group give to its member, and when those settings contradict each other.

A *user* is a `clusterkit.sync.Node` or a back end. All users of a group in one process share one member.
"""

import os
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any, Protocol, TypedDict, cast

from clusterkit.base.misuse import advice_for_keyword
from clusterkit.base.redaction import hides_variables
from clusterkit.config import SETTINGS, Config
from clusterkit.core.disk.local_dir import chosen_dir, local_dir
from clusterkit.core.gossip.discovery import Seeds
from clusterkit.core.transport.tls import TLS
from clusterkit.errors import ConfigError
from clusterkit.node.client.target import Cookie
from clusterkit.node.settings.node import resolve_settings
from clusterkit.services.store.named_storage import MEMORY
from clusterkit.sync.django_settings import options_of

MAX_STALL = 15
"""Seconds of silence that the other members allow a shared node. A call into C code that holds the global interpreter
lock stops its loop, and the program cannot avoid that. A process that has ended is still noticed immediately."""


class Settings(TypedDict, total=False):
    """The keyword arguments of `Node`."""

    listen: str | None
    advertise: str | None
    cookie: Cookie | None
    tls: TLS | None
    config: Config | None
    state_dir: str | os.PathLike[str] | None
    seeds: Seeds
    database: str | None
    ready: bool


class SettingsClaim(Enum):
    """How firmly the settings of one user bind its group. The weaker claims let each test create a new application."""

    FIRM = auto()
    """The settings apply, and a new user with other values is refused."""
    WEAK = auto()
    """The settings apply, but a new user with other values replaces them. The end of an `IsolatedJobs` sets this."""
    NONE = auto()
    """The settings were given inside an `IsolatedJobs`, or replaced. They apply at the first use outside that block."""


class User(Protocol):
    """A `clusterkit.sync.shared.SharedNode`, as its group sees it."""

    may_block_loop: bool
    has_opened: bool
    settings: dict[str, Any]
    claim: SettingsClaim


class OfferedSettings:
    """The settings of a lifespan, which apply to its group for as long as the lifespan exists."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = normalized(
            cast("Settings", {key: value for key, value in settings.items() if value is not None})
        )
        self._site = ""

    def renew(self) -> None:
        """Make the settings apply in the folder that the program has now chosen for its groups."""
        self._site = chosen_dir()

    @property
    def applies(self) -> bool:
        """Whether the process still uses the folder of the last `renew`.

        A test may import the application, and then choose another folder for its groups.
        """
        return self._site == chosen_dir()


def current_site() -> str:
    """Return the folder that this process has chosen for its groups, if any."""
    return local_dir()


def normalized(settings: Settings) -> dict[str, Any]:
    """Return the settings that were given, in a form in which equivalent values compare equal."""
    if unknown := sorted(settings.keys() - Settings.__annotations__.keys()):
        known = Settings.__annotations__
        advice = advice_for_keyword(unknown[0], known, SETTINGS)
        raise ConfigError(f"unknown setting {unknown[0]!r}: a node takes {', '.join(known)}{advice}")
    given: dict[str, Any] = {}
    for key, value in settings.items():
        if isinstance(value, (list, tuple, Iterator)):
            given[key] = list(value)
        else:
            given[key] = os.fspath(value) if isinstance(value, os.PathLike) and key != "cookie" else value
    return {key: value for key, value in given.items() if value is not None and (key, value) != ("seeds", [])}


def contradiction(first: dict[str, Any], second: dict[str, Any]) -> str:
    """Return the name of a setting in which two users differ, or ``""``."""
    # One user's database would hide the data in the other user's state directory.
    for one, other in ((first, second), (second, first)):
        if one.get("database") not in (None, "", "memory") and "state_dir" in other and not other.get("database"):
            return "database"
    return next((key for key, value in first.items() if second.get(key, value) != value), "")


@hides_variables
def differences(group: str, opened: dict[str, Any], wanted: dict[str, Any]) -> list[str]:
    """Return the names of the settings in which those that a member was ``opened`` with differ from the ``wanted``.

    A value that the member has from a variable is no difference.
    """
    keys = sorted(key for key in opened.keys() | wanted.keys() if opened.get(key) != wanted.get(key))
    if not keys:
        return []
    old, new = (resolve_settings(group, **settings) for settings in (opened, wanted))
    unlike = {"tls": True, "database": (old.storage == MEMORY) != (new.storage == MEMORY)}
    return [key for key in keys if unlike.get(key) or getattr(old, key) != getattr(new, key)]


@hides_variables
def is_in_memory(group: str, settings: dict[str, Any]) -> bool:
    """Return whether a member with these settings has neither a database nor a state directory."""
    return (resolved := resolve_settings(group, **settings)).database is None and not resolved.state_dir


def with_django_settings(group: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Add the settings that the caches and channel layers of a Django project give to a group."""
    merged = dict(settings)
    for options in options_of(group):
        given: Any = {key: value for key, value in options.items() if key in Settings.__annotations__}
        for key, value in normalized(given).items():
            if merged.setdefault(key, value) != value:
                raise conflict(group, f"was given two different values of {key}=, one in CACHES or CHANNEL_LAYERS")
    return merged


def conflict(group: str, problem: str) -> ConfigError:
    """Return the error for settings that cannot be combined in one member."""
    return ConfigError(  # without the values, which may be secrets
        f"the node of {group!r} {problem}. A process has one node per group: give the same settings to"
        " clusterkit.sync.Node, to every back end and to the lifespan, or to only one that exists before the first use"
    )
