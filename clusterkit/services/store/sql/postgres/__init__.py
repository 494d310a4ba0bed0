"""The PostgreSQL side of the store: connections, tables, and the functions that commit.

Read `dialect` and `functions` first. The modules that only define SQL can be imported without asyncpg.
"""
