"""Exceptions as data: what is read from one, and how it is made again."""
