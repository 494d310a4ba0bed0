"""Streamed replies. Read `ends` first, then `reader` and `clusterkit.actors.running.stream_source`."""
