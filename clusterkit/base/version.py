"""The version of this code. The build reads it too."""

__version__ = "0.13.0"

RELEASE = ".".join(__version__.split(".")[:2])
"""The major and the minor number, which the handshake and a member's record carry."""
