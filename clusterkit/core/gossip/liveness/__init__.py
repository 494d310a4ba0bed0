"""The failure detector."""
