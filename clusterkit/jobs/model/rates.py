"""A *block*: the changes that one worker makes to the record of a rate limit with one write. Pure.

An attempt first adds its token, if the limit has room. When its function has begun, the token becomes a start, which
counts for one period. An attempt that does not start removes its token.

A block may be applied twice, or after later blocks. That never makes room which is in use, because an attempt does not
ask for its token again once it has given it back. A late copy can only add a token that nobody needs any more.
"""

from typing import NamedTuple

from clusterkit.jobs.model.records import Holders


class Block(NamedTuple):
    """One worker's changes to a rate limit. Times are on that worker's wall clock, whichever member applies them."""

    name: str
    """The name of the job."""
    limit: int
    period: float
    wanted: list[str]
    """The tokens to add, in this order, as far as there is room."""
    started: dict[str, float]
    """The tokens to turn into starts, each with a time by which its function had begun."""
    unused: list[str]
    """The tokens to remove without counting a start."""


def apply_block(block: Block, holders: Holders, wall: float) -> Holders | None:
    """Return ``holders`` with the changes in ``block`` applied, or None if nothing has to be written.

    Giving a token back always causes a write. The record's new version makes an earlier write with an unknown outcome
    fail, which could otherwise still add that token.
    """
    holders = holders.without(block.unused.__contains__, wall, 0.0)
    for token, started_by in block.started.items():
        holders = holders.without(token.__eq__, started_by, block.period)

    room = max(0, block.limit - holders.count(wall))
    granted = [token for token in block.wanted if token not in holders.tokens][:room]
    if not (granted or block.started or block.unused):
        return None
    return holders._replace(tokens=[*holders.tokens, *granted])
