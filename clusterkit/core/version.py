"""The version of this code. The build reads it too."""

__version__ = "0.13.0.dev0"
