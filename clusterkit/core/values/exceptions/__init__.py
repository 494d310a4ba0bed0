"""Exceptions as data: what is read from an exception, and how the exception is rebuilt."""
