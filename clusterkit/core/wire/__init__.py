"""The wire format, without I/O: messages, signed or encrypted records, sessions, handshake (docs/contributing/wire.md).

Read `clusterkit.core.wire.messages`, `clusterkit.core.wire.record` and `clusterkit.core.wire.session` first. The
payloads inside messages belong to `clusterkit.core.values`.
"""
