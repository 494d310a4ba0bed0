"""Pure values and helpers: no asyncio, sockets, clock, randomness or logging."""
