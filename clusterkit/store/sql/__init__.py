"""Stores, actors by key and locks in SQLite or PostgreSQL: what ``Node(database=...)`` turns on.

Read `plan`, `database` and `dialect` first. A put goes this way:

1. `backend.SqlBackend` gives it to a `lane.Lane`, which collects operations while the previous batch is committed.
2. `database.Database` reads the rows on which the batch depends, and `plan.Plan` decides each operation, without I/O.
3. The dialect, `sqlite` or `postgres`, takes the database's write lock and commits the whole plan if these rows are
   unchanged. Otherwise the batch is read and decided again.
4. The members that watch the store are woken, and their `feed.Feed` reads the change log.

The database also says who belongs to the cluster. `roster` keeps the members' `records`, `attendance` compares them with
the ring, `copies` tells the database from a physical copy, and `secret` lets the users of a SQLite file authenticate.
"""
