"""The stored formats of actors by key, and the decisions that need no I/O. Pure. Read `snapshot` first."""
