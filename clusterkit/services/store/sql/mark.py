"""A position in the change log, for `services.store.sql.feed` and for those who store how far they have read. Pure."""

from typing import NamedTuple


class Mark(NamedTuple):
    """A point in one history of the database: a change and its request id, which is None before the first change."""

    stamp: int
    request: bytes | None
