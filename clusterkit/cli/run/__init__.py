"""Run a node: `start`, `cache serve`, and their files and certificates."""
