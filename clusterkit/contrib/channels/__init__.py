"""A channel layer for Django Channels: ``"BACKEND": "clusterkit.contrib.channels.ChannelLayer"``.

A consumer's channel lives in the process that made it, and so do its group memberships. A ``group_send`` is therefore one
message to each worker that has a member, however many consumers that worker has, and a dead worker leaves nothing behind.
Named channels, which ``runworker`` reads, are queues in a store.

Read `layer` first, then `exchange` and `mailboxes`.
"""

from clusterkit.contrib.channels.layer import ChannelLayer

__all__ = ["ChannelLayer"]
