"""The worker's side of an attempt: its claim, its lease and its outcome. Read `worker` and `attempt` first."""
