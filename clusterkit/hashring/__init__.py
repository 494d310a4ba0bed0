"""Consistent hashing: which node owns a key. Works without a node or an event loop."""
