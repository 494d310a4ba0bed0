"""Flow control, and the reports of messages that another node refuses. Read `pushback`, `windows`, `receiver`."""
