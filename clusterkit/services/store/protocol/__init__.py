"""The replication protocol, as a state machine without I/O. docs/contributing/design/store.md explains it."""
