"""Stores, actors by key and locks in SQLite or PostgreSQL: what ``Node(database=...)`` turns on.

Read `plan`, `batches` and `dialect` first. A put goes this way:

1. `backend.SqlBackend` gives it to a `lane.DatabaseLane`, which collects operations while the previous batch is
   committed.
2. `batches.Batches` reads the rows on which the batch depends, and `plan.Plan` decides each operation, without I/O.
   With a server, it first tries without reading (`assumptions`), and leaves increments to the server (`additions`).
3. The dialect, `sqlite` or `postgres`, takes the database's write lock and commits the whole plan if these rows are
   unchanged. Otherwise the batch is read and decided again.
4. The members that watch the store are woken, and their `feed.Feed` reads the change log.

The database also says who belongs to the cluster. `roster` keeps the members' `records`, `attendance` compares them
with the ring, `identity` and `copies` distinguish the database from a copy, and `secret` lets the users of a SQLite
file authenticate.
"""
