"""The shared code for querying a node: settings, connections, output and errors."""
