"""Jobs that depend on a transaction of the application. Read `sending`, `draining` and `drainer` first."""
