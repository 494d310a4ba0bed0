"""The replicated state of the ring."""
