"""The stored format of jobs and every decision about them. Pure. Read `transitions`, `records` and `backlog` first."""
