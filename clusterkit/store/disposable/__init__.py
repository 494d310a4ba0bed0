"""Data that may be lost, for the Django cache and the rate limits."""
