"""The identity of a store: its name and its number of copies."""

import logging
from functools import partial

from clusterkit.base.system.logs import warn_once
from clusterkit.base.text import quoted, utf8_size
from clusterkit.core.values.typed import ValueType, value_type_of
from clusterkit.errors import ConfigError
from clusterkit.services.store.protocol.placement import MAX_COPIES

logger = logging.getLogger("clusterkit.store")

MAX_NAME = 64  # bytes
_DROPPED = "%.200r is stored, but this version of its model lacks it: a put without version= erases it"


def check_store(name: str, copies: int) -> None:
    """Raise `ConfigError` for an invalid name or number of copies."""
    if not isinstance(name, str) or not name or "\0" in name or utf8_size(name) > MAX_NAME:
        raise ConfigError(f"invalid name of a store {quoted(name)}: it must have 1 to {MAX_NAME} bytes")
    if isinstance(copies, bool) or not isinstance(copies, int) or not 1 <= copies <= MAX_COPIES:
        raise ConfigError(f"copies is {copies!r:.80}: it must be a number from 1 to {MAX_COPIES}")


def check_store_type(annotation: object, merge: object) -> ValueType | None:
    """Validate and compile the ``type=`` of a store."""
    kind = value_type_of(annotation)
    if kind is not None and merge is not None:
        raise ConfigError("a store cannot have both type= and merge=, because an export merges without the type")
    if kind is not None and kind.holds_secret:
        problem = "holds a pydantic secret, which an update without type= would replace with asterisks"
        raise ConfigError(f"the type {annotation!r:.80} {problem}: use str or bytes")
    if kind is not None:
        kind.on_dropped = partial(warn_once, logger, _DROPPED)  # no error, since that is how a field is removed
    return kind
