"""Streamed replies. Read `ends` first, then `reader` and `clusterkit.core.actors.running.stream_source`."""
