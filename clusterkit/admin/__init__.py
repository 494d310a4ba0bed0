"""The command server of a node, and its client."""
