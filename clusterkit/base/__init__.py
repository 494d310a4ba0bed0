"""Pure values and helpers: no asyncio, sockets, clock, randomness or logging.

Each module stands alone. Read `identity` first, then `checks` and `redaction`, whose rules the other folders follow.
"""
