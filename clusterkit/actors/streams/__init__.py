"""Streamed replies. Read `ends` first, then `reader` and `source`."""
