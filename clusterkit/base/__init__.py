"""Helpers that know nothing of clusters.

The modules of this folder are pure: no asyncio, sockets, clock, randomness or logging. Read `identity` first, then
`checks` and `redaction`, whose rules the other layers follow. The subfolders deal with the interpreter and the process.
"""
