"""The function's side of an attempt, in any thread or process. Read `invocation`, `steps` and `run` first."""
