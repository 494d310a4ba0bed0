"""Stores for data that may be lost, which the Django cache and the rate limits use.

They do not sync to disk, keep no change log, and always have a size limit.

Read `table` first, which defines the interface of the storage, and then `store`, which the cache and the rate limits
call. `sqlite` and `postgres` implement that interface for databases, and `ring` for members without a database. A
client asks a member: see `clusterkit.node.client.disposable`. Nothing here is part of the public interface.
"""
