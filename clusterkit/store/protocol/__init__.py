"""The replication protocol, as a state machine without I/O. docs/design/store.md explains it."""
