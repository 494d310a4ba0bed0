"""Query a node: settings, connections, output, errors."""
